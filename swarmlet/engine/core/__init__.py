"""What is sent to an engine, and what its answers mean. Pure."""
