"""Searches a stack's history for what managers of 0.6 and older do not store."""

from collections.abc import Sequence
from typing import Final

from swarmlet.model.api.stacks import HistoryEntry
from swarmlet.model.deployment_states import DeploymentState

_GOOD_STATES: Final = frozenset({DeploymentState.SUCCEEDED, DeploymentState.UNRECORDED})


def proven_before(history: Sequence[HistoryEntry], version: int) -> int:
    """The last version before this one that is worth returning to; 0 if there is none."""
    whole = (entry for entry in history if not entry.is_halfway)
    good = (entry.version for entry in whole if entry.state in _GOOD_STATES)
    return max((number for number in good if number < version), default=0)
