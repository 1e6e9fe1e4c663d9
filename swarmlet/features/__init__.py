"""Optional features, each in a folder with its leader task, node part, routes and metrics."""
