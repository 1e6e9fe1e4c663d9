"""Facts about machines and their networks, and the checks that judge them. Pure."""
