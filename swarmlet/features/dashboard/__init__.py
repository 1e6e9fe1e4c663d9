"""What the dashboard shows: the board, and the resource usage of all nodes."""
