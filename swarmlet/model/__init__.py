"""Specs as Docker spells them, stored objects, defaults and validation. Pure."""
