"""Certificates for the host names of routes (docs/design/https.md)."""
