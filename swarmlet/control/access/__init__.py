"""What a deployer may ask for in its stacks (docs/grants.md). All that is not listed is denied."""
