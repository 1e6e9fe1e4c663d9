"""The client of the local engine, Docker or Podman."""
