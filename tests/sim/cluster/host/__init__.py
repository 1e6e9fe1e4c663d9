"""What only commands look at on a machine. Stories and seeds save the time, and have no host."""
