"""Scenarios of several commands and faults, whose outcome the daemons decide."""
