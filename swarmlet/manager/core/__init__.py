"""What the dispatcher sends to agents and accepts from them. Pure."""
