"""What the API reads and writes: bodies, filters, shapes of objects, versions. Pure."""
