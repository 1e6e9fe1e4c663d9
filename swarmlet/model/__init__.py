"""Specs in Docker's API format, stored objects, defaults and validation. Pure."""
