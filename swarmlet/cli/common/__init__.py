"""What the commands of several nouns share: options, lookups and output."""
