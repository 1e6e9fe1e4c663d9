"""Decides what the backups of the whole cluster hold, and when they are made."""
