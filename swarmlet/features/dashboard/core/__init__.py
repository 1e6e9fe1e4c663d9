"""Pure calculations of peak resource usage, and of what takes up disk space."""
