"""The image store: a replicated registry on each node, with a pull-through cache."""
