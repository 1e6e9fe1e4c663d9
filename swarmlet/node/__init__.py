"""This machine in its cluster: init, join and leave, its role, certificate and address."""
