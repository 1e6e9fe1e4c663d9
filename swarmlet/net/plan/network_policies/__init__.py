"""Who may connect to whom (docs/policies.md)."""
