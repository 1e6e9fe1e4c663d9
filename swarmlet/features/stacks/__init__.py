"""The history of a stack, its rollback, and atomic deployments."""
