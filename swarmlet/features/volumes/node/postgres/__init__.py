"""A node's replication, backups and restores of PostgreSQL (docs/design/postgres.md)."""
