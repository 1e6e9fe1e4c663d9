"""A node's work for a PostgreSQL in its volumes (docs/design/postgres.md)."""
