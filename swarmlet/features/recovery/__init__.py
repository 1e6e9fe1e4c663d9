"""Brings a lost cluster back from its backups, on new machines."""
