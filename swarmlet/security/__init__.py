"""The certificate authority, join tokens, TLS, and encryption at rest."""
