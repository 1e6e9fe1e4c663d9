"""Long work: one list, derived from the records that each kind of work has."""
