"""Decides which cluster owns a backup location: the last one that began saving there.

A manager that was given up for lost may boot again, with the place's keys and overdue schedules.
Its old state and volumes would become the latest backups, and let the good ones expire.
"""

from collections.abc import Sequence

from swarmlet.errors import FailedPrecondition
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.runtime.clock import format_time
from swarmlet.state.store import StoreView


def latest(states: Sequence[SavedState]) -> SavedState:
    """The state backup to restore: the newest of the cluster that began saving here last.

    A cluster that it has replaced may have finished a backup later.
    """
    *_, owner = dict.fromkeys(state.cluster_id for state in states)
    own = [state for state in states if state.cluster_id == owner]
    return max(reversed(own), key=lambda state: state.generation)


def successor(view: StoreView, generation: int, states: Sequence[SavedState]) -> SavedState | None:
    """The latest backup of a cluster that has taken over this backup location, or None."""
    assert view.cluster is not None
    if not states:
        return None
    last = latest(states)
    if last.cluster_id == view.cluster.id:
        # Managers that were left out of ``init --force-new-cluster`` have the same cluster ID.
        return last if last.generation > generation else None
    if any(state.cluster_id == view.cluster.id for state in states):
        return last
    if view.recovery and view.recovery.cluster_id == last.cluster_id:
        return None
    # This cluster was lost before its first backup, or somebody has removed its states.
    began_at = next(state.taken_at for state in states if state.cluster_id == last.cluster_id)
    return last if any(node.created_at < began_at for node in view.nodes()) else None


def require_own_place(view: StoreView, generation: int, states: Sequence[SavedState]) -> None:
    """Raise FailedPrecondition if another cluster has taken over this backup location."""
    if later := successor(view, generation, states):
        raise FailedPrecondition(
            "a cluster that was recovered from this one has taken over its backups, last at "
            f"{format_time(later.taken_at)}, so this one saves nothing; switch it off, or if it is "
            "the one to keep: swarmlet backup enable ANOTHER-PLACE"
        )
