"""The routes for volumes."""
