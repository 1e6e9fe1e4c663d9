"""Managed volumes, their copies and backups (docs/volumes.md)."""
