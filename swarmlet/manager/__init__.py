"""What a manager runs: its replica and, while it leads, the loops and the dispatcher."""
