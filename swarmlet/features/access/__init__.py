"""Clients, their roles, and the grants of stacks (docs/access.md)."""
