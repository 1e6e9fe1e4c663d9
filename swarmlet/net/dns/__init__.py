"""The DNS server that :mod:`swarmlet.net.resolver` runs, and its supervisor in the daemon."""
