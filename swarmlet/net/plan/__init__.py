"""Pure code: the desired kernel state, netlink messages, DNS names. Start with :mod:`.planner`."""
