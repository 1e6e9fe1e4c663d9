"""``swarmlet service``."""
