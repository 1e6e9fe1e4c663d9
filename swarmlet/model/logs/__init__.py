"""The logs of tasks (docs/logs.md)."""
