"""Preferences, priorities and rebalancing (docs/placement.md)."""
