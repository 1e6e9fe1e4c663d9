"""The parts of managed volumes that every agent needs (docs/design/volumes.md)."""
