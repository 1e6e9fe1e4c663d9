"""The messages between nodes, and their frames. Pure."""
