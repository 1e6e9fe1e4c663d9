"""Starts, finds and stops the data path's processes, which outlive the daemon."""
