"""Backs up the cluster's state and images, and provides a shared repository for volumes."""
