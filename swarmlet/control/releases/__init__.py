"""Releases in steps (docs/releases.md)."""
