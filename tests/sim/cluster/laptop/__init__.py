"""Runs the real command line against the simulated cluster, in virtual time."""
