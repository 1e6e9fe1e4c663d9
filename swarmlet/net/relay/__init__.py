"""The relay: passes IPv6 clients of published ports on to the node's own IPv4 ports."""
