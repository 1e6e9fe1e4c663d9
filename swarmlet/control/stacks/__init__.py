"""The deployments of stacks: how they end, and how they are rolled back."""
