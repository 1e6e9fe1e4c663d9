"""Builds the manual in docs/ as a site, with the generator Zensical."""
