"""The files of local volumes on this node (docs/design/volumes.md)."""
