"""See :mod:`swarmlet.runtime.pacing`."""

from swarmlet.runtime.pacing import compute, run_paced

__all__ = ["compute", "run_paced"]
