"""The client of a daemon's API, and its connections: unix socket, TLS or ssh."""
