"""Request bodies, filters, JSON forms of objects, and versions of the Engine API. Pure."""
