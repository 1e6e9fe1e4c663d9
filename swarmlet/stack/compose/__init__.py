"""Rewrites a Compose file into an ordinary stack file with the same meaning. Pure."""
