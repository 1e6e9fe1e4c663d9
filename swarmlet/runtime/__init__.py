"""What all parts of a process share: time, retries, wake-ups, time slices, files and output."""
