"""Releases in steps, judged by their traffic."""
