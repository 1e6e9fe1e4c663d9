"""Messages about problems (docs/notifications.md)."""
