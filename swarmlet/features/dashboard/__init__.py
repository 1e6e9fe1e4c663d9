"""The dashboard's data: a stream of cluster changes, and the resource usage of all nodes."""
