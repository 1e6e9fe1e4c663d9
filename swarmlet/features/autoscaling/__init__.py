"""Services that scale with their load, and sleep without clients."""
