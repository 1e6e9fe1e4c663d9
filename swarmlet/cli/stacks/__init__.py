"""``swarmlet stack``. Stack files are read by :mod:`swarmlet.stack`."""
