"""All that a manager needs to found a cluster, to follow and to lead. Workers do not import it."""

from swarmlet.consensus import driver
from swarmlet.consensus.core import storage
from swarmlet.features.leader_tasks import build_tasks
from swarmlet.manager import lineage, manager, replica
from swarmlet.node import autolock, bootstrap
from swarmlet.state import snapshot

__all__ = [
    "autolock",
    "bootstrap",
    "build_tasks",
    "driver",
    "lineage",
    "manager",
    "replica",
    "snapshot",
    "storage",
]
