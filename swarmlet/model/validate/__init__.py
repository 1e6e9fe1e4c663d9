"""Validates specs: all problems at once, each with the path of its field."""
