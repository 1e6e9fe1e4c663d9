"""Processes of the data path that outlive the daemon: how they are started, found and ended."""
