"""Backs up the state of the cluster and its images, and gives volumes a place for backups."""
