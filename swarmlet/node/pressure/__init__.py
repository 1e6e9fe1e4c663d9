"""Keeps one task from using up the memory, disk, inodes or processes of its node."""
