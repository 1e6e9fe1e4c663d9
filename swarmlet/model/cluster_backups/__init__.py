"""The backups of the whole cluster: their settings, and the layout of their repositories."""
