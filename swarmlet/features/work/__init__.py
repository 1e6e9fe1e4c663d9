"""The API route that lists long-running operations."""
