"""What a node's kernel must hold, as values. Pure. Start with :mod:`.planner`."""
