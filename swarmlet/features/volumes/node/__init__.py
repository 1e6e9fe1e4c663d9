"""What a node does with its volumes: copy, back up, restore and remove them."""
