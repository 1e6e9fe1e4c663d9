"""Volumes that move with their tasks, with copies and backups."""
