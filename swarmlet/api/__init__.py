"""The Engine API: swarmlet answers the Swarm part and passes the rest to an engine."""
