"""Netlink and ICMP messages as bytes, and the index of DNS names. Pure."""
