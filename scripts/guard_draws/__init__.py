"""Draws guards by a seed, takes each out, and runs the tests in which it refuses something."""
