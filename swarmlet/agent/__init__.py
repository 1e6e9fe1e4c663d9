"""What every node runs: its session with the leader, its tasks and its networks."""
