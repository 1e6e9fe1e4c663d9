"""All that a manager needs in order to follow and to lead. Workers do not import it."""

from swarmlet.consensus import driver
from swarmlet.features.leader_tasks import build_tasks
from swarmlet.manager import lineage, manager, replica
from swarmlet.node import autolock

__all__ = ["autolock", "build_tasks", "driver", "lineage", "manager", "replica"]
