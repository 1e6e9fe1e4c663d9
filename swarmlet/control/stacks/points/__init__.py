"""Points to return to: which volumes get one, how long it stays, and the return to it."""
