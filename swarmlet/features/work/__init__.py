"""The route that lists long work."""
