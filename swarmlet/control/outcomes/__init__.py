"""Decides and records the outcome of each service's present version."""
