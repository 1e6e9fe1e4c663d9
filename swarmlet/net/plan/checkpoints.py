"""See :mod:`swarmlet.runtime.checkpoints`."""

from swarmlet.runtime.checkpoints import checkpoint, paced

__all__ = ["checkpoint", "paced"]
