"""The dashboard, ``swarmlet top``."""
