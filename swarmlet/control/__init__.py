"""The leader's decisions: from a view of the state to commands. Pure."""
