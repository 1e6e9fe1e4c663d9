"""Renders the dashboard's state into the lines of a screen."""
