"""Takes and removes the points to which stacks can return, and reports on them."""
