"""Placement by measured use, and rebalancing."""
