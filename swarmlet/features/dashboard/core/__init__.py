"""The pure parts of the peaks and of the owners of disks."""
