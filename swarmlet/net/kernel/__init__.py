"""Reads and changes the host's network: links, routes, nftables, connection tracking."""
