"""Calls and streams between nodes."""
