"""The command line, by noun. :mod:`.tree` lists every command."""
