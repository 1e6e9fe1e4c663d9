"""Services that scale with their load, and sleep while they have no clients."""
