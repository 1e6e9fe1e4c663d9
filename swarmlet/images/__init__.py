"""The cluster's image store (docs/design/images.md). A node loads it when it first needs it."""
