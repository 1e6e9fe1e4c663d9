"""Autoscaling and sleeping services (docs/autoscaling.md)."""
