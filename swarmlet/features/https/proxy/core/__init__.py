"""What a node's HAProxy must hold, computed from the forwarding records. Pure."""
