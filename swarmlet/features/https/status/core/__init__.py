"""The reports about routes, computed from the state and the checks of nodes. Pure."""
