"""A small PostgreSQL with its programs and its clients, for the promises 31 to 34."""
