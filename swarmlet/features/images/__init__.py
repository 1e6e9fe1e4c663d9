"""The image store: a registry on each node, with copies on others and a cache."""
