"""HTTP routes, their certificates and the proxy (docs/https.md)."""
