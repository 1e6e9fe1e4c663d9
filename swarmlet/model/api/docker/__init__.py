"""The objects of Docker's API, declared once for the daemon and for the commands."""
