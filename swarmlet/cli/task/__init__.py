"""``swarmlet task``, ``exec`` and ``stats``."""
