"""The manager role: a replica of the state and, on the leader, the loops and the dispatcher."""
