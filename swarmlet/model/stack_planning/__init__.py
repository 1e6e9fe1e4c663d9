"""Computes the plan that takes a stack from what runs to what is wanted."""
