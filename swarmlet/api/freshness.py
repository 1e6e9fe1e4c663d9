"""How old an answer may be: as new as the last acknowledged write, or marked.

A read waits until this manager's replica has every write that was acknowledged before, on whichever
manager (ReadIndex, Raft §6.4). Where nobody can confirm that, a reader gets what is known, at once
or nearly so, and is told why it may be behind; a writer is refused.
"""

from typing import Final

from swarmlet.api.backend import Backend
from swarmlet.api.calls import ApiCall
from swarmlet.errors import LeaderTimeout, NoQuorum, OutOfSequence, ReplicaBehind, Unavailable
from swarmlet.model.objects import Cluster, Node
from swarmlet.state.store import StoreView

#: Seconds that a reader waits for the leader's word. It takes milliseconds; a leader that died is
#: missed by its followers only after an election timeout, and a reader shall not wait for that.
READ_PATIENCE: Final = 0.5

#: Why nobody can confirm that the replica is up to date.
UNCONFIRMED: Final = (NoQuorum, LeaderTimeout, ReplicaBehind)


def stale_reason(backend: Backend) -> str:
    """Why the replica may be behind; "" when it is not, or when this is no manager at all."""
    try:
        return backend.stale_reason()
    except Unavailable:
        return ""


def require_cluster(backend: Backend) -> Cluster:
    """The cluster object. Raises NotASwarmManager or Unavailable."""
    cluster = backend.view().cluster
    if cluster is None:
        raise Unavailable(
            "this manager does not have the cluster's state yet: the cluster is being created, "
            "or the manager is still catching up"
        )
    return cluster


async def fresh_view(call: ApiCall) -> StoreView:
    """The replica, brought up to now; for readers, marked when it may be behind.

    Raises NotASwarmManager; for writers also NoQuorum, LeaderTimeout, and ReplicaBehind.
    """
    backend = call.backend
    backend.view()  # raises when this is no manager
    if call.exchange.request.method not in {"GET", "HEAD"}:
        await backend.barrier()
    elif not backend.stale_reason():
        call.doubts.extend(await _stale_reasons(backend))
    return backend.view()


async def check_staleness(backend: Backend) -> str:
    """Why the replica may be behind, as far as can be found out at once; "" when it is not."""
    return stale_reason(backend) or next(iter(await _stale_reasons(backend)), "")


async def _stale_reasons(backend: Backend) -> list[str]:
    try:
        await backend.barrier(within=READ_PATIENCE)
    except UNCONFIRMED as exc:
        return [exc.message]
    return []


def require_unedited(view: StoreView, stored: Node | Cluster, version: int) -> None:
    """Refuse a change of what a person changed since ``version``, which its client read.

    What managers noted there meanwhile is no reason: the change is made on the present version.
    Raises OutOfSequence.
    """
    if not view.last_edit_index(stored.id) <= version <= stored.version:
        raise OutOfSequence("the swarm" if isinstance(stored, Cluster) else f"node {stored.id}")
