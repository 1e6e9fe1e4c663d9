"""``swarmlet system``, and the commands that install and examine machines."""
