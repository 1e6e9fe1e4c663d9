"""Pure code: the kernel's desired state, netlink messages, DNS names. Start with :mod:`.planner`."""
