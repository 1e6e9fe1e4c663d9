"""Decisions about local volumes (docs/design/volumes.md)."""
