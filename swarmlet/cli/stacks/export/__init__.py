"""``export``: writes a stack as a project for Docker Compose (docs/leaving.md)."""
