"""The decisions about a node that runs short, without I/O."""
