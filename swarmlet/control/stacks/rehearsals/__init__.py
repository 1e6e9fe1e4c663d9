"""Decides what the copy in a rehearsal of a deployment is, and how the rehearsal goes on."""
