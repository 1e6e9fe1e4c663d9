"""What a deployer may ask for in its stacks (docs/access.md). All that is not listed is denied."""
