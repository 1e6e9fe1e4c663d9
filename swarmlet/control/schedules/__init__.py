"""Scheduled jobs (docs/jobs.md)."""
