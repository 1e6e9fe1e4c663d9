"""Turns the encryption of all traffic between nodes on or off."""
