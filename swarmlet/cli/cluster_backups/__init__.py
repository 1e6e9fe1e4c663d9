"""``backup``: the backups of the whole cluster."""
