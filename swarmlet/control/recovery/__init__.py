"""Decides how a cluster comes back from its backups (docs/design/recovery.md)."""
