"""Translates the specs of a stack into a Compose project. Pure."""
