"""The feature of canary releases: its monitor on the leader."""

from typing import Final

from swarmlet.features.base import Feature
from swarmlet.features.releases.leader import ReleaseMonitor

RELEASES: Final = Feature(leader=ReleaseMonitor)
