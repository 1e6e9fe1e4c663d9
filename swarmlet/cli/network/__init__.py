"""``swarmlet network``."""
