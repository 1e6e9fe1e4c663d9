"""``swarmlet compose``: the commands of Docker Compose, for the stack of a project."""
