"""Reports whether the HTTP routes work: their tasks, their nodes and where their names point."""
