"""The dashboard's state and screens. Pure. Start with :mod:`.update`."""
