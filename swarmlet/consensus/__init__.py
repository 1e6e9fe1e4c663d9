"""Raft. :mod:`.interface` is what others use; :mod:`.driver` runs the core."""
