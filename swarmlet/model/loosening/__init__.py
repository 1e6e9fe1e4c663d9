"""Which guards a change of services loosens (docs/guards.md)."""
