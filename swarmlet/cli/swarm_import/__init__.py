"""``swarmlet import``: takes over a Docker Swarm or a Compose project (docs/design/import.md)."""
