"""The one way to run on the leader: a task that lives for one leadership."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from swarmlet.control.traffic import TrafficTable
from swarmlet.manager.proposer import Committer, Proposer
from swarmlet.manager.replica import Replica
from swarmlet.manager.usage import UsagePoller
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime.clock import SteadyClock
from swarmlet.state.store import ChangeSet, StoreView


class LeaderContext(NamedTuple):
    """What a leader task works with."""

    replica: Replica
    #: Commits commands and raises their refusals. ``committer`` batches small writes without that.
    proposer: Proposer
    committer: Committer
    now: SteadyClock
    new_id: Callable[[], str]
    #: What tasks use and how many connections they have, from the sessions of their nodes.
    usage: UsagePoller
    traffic: TrafficTable
    #: The newest format that a node reads; 0 if it has no session.
    format_of: Callable[[str], int]


class LeaderTask:
    """Work of the leader. Each leadership builds its tasks anew, and cancels them when it ends.

    A task keeps nothing that the next leader needs: that belongs in the replicated state. For a
    pure decision function, :class:`swarmlet.manager.loops.ReconcileLoop` is such a task.
    """

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        """Take note of a change, quickly. At first, everything counts as changed."""

    async def run(self) -> None:
        """Work until cancelled. An exception ends the daemon."""

    def metrics(self) -> Iterable[MetricSample | None]:
        """Figures that only the leader reports. None lets other tasks run."""
        return ()


#: Builds the tasks that features run on the leader.
LeaderTaskFactory = Callable[[LeaderContext], Sequence[LeaderTask]]
