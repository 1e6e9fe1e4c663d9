"""What the cluster records of each stack: its deployments, their plans and source files."""
