"""The replicated state: commands, the store, and the state machine. Pure."""
