"""Several hosts on one machine, for trials and tests."""
