"""The base class for work that runs on the leader, for the length of one leadership."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.control.traffic import TrafficTable
from swarmlet.model.node_faults import Faults
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime.clock import SteadyClock
from swarmlet.state.store import ChangeSet, StoreView

if TYPE_CHECKING:  # workers import this module
    from swarmlet.manager.proposer import Committer, Proposer
    from swarmlet.manager.replica import Replica
    from swarmlet.manager.usage import UsagePoller


class LeaderContext(NamedTuple):
    replica: Replica
    # Commits commands and raises refusals. ``committer`` batches small writes and ignores refusals.
    proposer: Proposer
    committer: Committer
    now: SteadyClock
    new_id: Callable[[], str]
    # The resource usage and connection counts of tasks, as reported by their nodes.
    usage: UsagePoller
    traffic: TrafficTable
    #: The newest format that a node reads; 0 if it has no session.
    format_of: Callable[[str], int]
    #: It grows with each ``init --force-new-cluster``.
    generation: int


class LeaderTask:
    """Work of the leader. Each leadership builds its tasks anew, and cancels them when it ends.

    A task keeps nothing that the next leader needs: that belongs in the replicated state. For a
    pure decision function, :class:`swarmlet.manager.loops.ReconcileLoop` is such a task.
    """

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Handle a change of the state without blocking. The first calls cover the whole state."""

    async def run(self) -> None:
        """Work until cancelled. An exception ends the daemon."""

    def faults(self) -> Faults:
        """What is currently broken in this task of the leader, for the list of problems."""
        return {}

    def metrics(self) -> Iterable[MetricSample | None]:
        """Metrics that only the leader reports. Yielding None lets other tasks run."""
        return ()


#: Builds the tasks that features run on the leader.
LeaderTaskFactory = Callable[[LeaderContext], Sequence[LeaderTask]]
