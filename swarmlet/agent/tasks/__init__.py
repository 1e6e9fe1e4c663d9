"""Runs the tasks of this node as containers. Start with :mod:`.worker`."""
