"""HTTP routes: each node runs HAProxy, which sends requests to tasks (docs/design/https.md)."""
