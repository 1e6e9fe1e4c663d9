"""Placement by measured resource usage, and rebalancing."""
