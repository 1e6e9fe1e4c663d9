"""Trials on two machines that really boot, for scripts/booted-machines."""
