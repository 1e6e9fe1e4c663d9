"""Raft without sockets or clock; it is given its disk. Start with :mod:`.raft`."""
