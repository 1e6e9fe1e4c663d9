"""Tries a deployment on a copy of a stack and of its data (docs/design/updates.md)."""
