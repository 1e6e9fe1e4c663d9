"""Converts stack files to the specs of services, networks, secrets and configs."""
