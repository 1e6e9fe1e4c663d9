"""The cluster's image store (docs/images.md)."""
