"""``swarmlet node``."""
