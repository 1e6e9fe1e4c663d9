"""``swarmlet image``: the cluster's image store."""
