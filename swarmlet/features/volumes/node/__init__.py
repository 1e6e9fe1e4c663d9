"""A node's work on its volumes: copies, backups, restores and removal."""
