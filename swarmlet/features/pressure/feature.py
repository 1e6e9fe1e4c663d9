"""The feature that keeps a runaway task from harming its neighbours."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.pressure.node import PressureGuard

PRESSURE: Final = Feature(parts=(PressureGuard,))
