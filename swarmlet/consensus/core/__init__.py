"""The Raft algorithm, without sockets or a clock of its own. Start with :mod:`.raft`."""
