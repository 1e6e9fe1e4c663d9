"""The optional features. Each folder holds one's leader task, node part, routes and metrics."""
