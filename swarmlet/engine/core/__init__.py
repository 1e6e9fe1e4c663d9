"""Builds the requests to an engine, and parses its responses. Pure."""
