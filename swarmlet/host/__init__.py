"""What a machine needs to be a node: probes, checks and repairs of ``swarmlet doctor``."""
