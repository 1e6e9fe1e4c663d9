"""Checks of a node's networks, for ``network doctor``."""
