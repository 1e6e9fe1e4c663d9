"""This node's part in the cluster's networks. Start with :mod:`.controller`."""
