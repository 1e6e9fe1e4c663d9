"""The parts of this feature."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.releases.leader import ReleaseMonitor

RELEASES: Final = Feature(leader=ReleaseMonitor)
