"""What the HTTP API needs of the daemon behind it. The daemon implements it; tests fake it."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

import msgspec

from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.host.core.facts import HostFacts
from swarmlet.manager.replica import EventLog
from swarmlet.model.board import RaftStatus
from swarmlet.model.forwarding import ServiceRecord
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import DEFAULT_DATA_PORT, DEFAULT_SUBNET_SIZE
from swarmlet.model.objects import Service
from swarmlet.model.specs import Availability, ClusterSpec, NodeSpec, Role
from swarmlet.obs.metrics import MetricSample
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import ChangeSet, StoreView

Json = dict[str, Any]
Part = TypeVar("Part")


class LocalState(msgspec.Struct, frozen=True, kw_only=True):
    """This node's part in a cluster, as ``/info`` and ``/_ping`` show it.

    ``state`` is ``inactive``, ``pending``, ``active``, ``error`` or ``locked``; ``managers`` are
    (node identifier, ``host:port``) of the managers that are known.
    """

    state: str
    node_id: str = ""
    node_addr: str = ""
    role: Role | None = None
    error: str = ""
    managers: tuple[tuple[str, str], ...] = ()


class ManagerHealth(msgspec.Struct, frozen=True, kw_only=True):
    """A manager as Raft sees it.

    One that ``answers`` takes part; it is ``reachable`` if others can dial it as well.
    """

    leader: bool
    reachable: bool
    answers: bool = True


class InitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """``POST /swarm/init``, validated. Addresses may lack a port; "" means: choose.

    ``data_addr`` is for packets of networks, "" for the same as the advertised one.
    ``address_pools`` is where subnets of networks come from, () for the default.
    """

    listen_addr: str = ""
    advertise_addr: str = ""
    data_addr: str = ""
    force_new_cluster: bool = False
    availability: Availability = Availability.ACTIVE
    address_pools: tuple[str, ...] = ()
    subnet_size: int = DEFAULT_SUBNET_SIZE
    data_port: int = DEFAULT_DATA_PORT
    spec: ClusterSpec = ClusterSpec()


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True):
    """``POST /swarmlet/restore``: the state of a backup; addresses as for ``init``.

    ``force``: make a second cluster of it although the first one answers.
    """

    state: bytes
    listen_addr: str = ""
    advertise_addr: str = ""
    data_addr: str = ""
    force: bool = False


class FormerNode(msgspec.Struct, frozen=True, rename="pascal"):
    """A machine that was in the cluster of a backup, as its operators knew it."""

    hostname: str
    role: Role
    labels: dict[str, str]


class RestoreResult(msgspec.Struct, frozen=True):
    """A cluster that was made of a backup: its only node, and who was in it before."""

    node_id: str
    former: tuple[FormerNode, ...]


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """``POST /swarm/join``, validated."""

    remote_addrs: tuple[str, ...]
    token: str
    listen_addr: str = ""
    advertise_addr: str = ""
    data_addr: str = ""
    availability: Availability = Availability.ACTIVE


class Lifecycle(Protocol):
    """How this machine enters and leaves a cluster."""

    async def init(self, request: InitRequest) -> str:
        """Form a new cluster of this node; returns its node identifier."""
        ...

    async def restore(self, request: RestoreRequest) -> RestoreResult:
        """Form a cluster of this node from a backup."""
        ...

    async def join(self, request: JoinRequest) -> None:
        """Join a cluster."""
        ...

    async def leave(self, *, force: bool) -> None:
        """Leave the cluster."""
        ...

    async def unlock(self, unlock_key: str) -> None:
        """Open a manager that is locked. Refuses a key that does not fit, in its own time."""
        ...


class Backend(Protocol):
    """The daemon, as its API sees it. Every method may raise SwarmletError."""

    @property
    def lifecycle(self) -> Lifecycle:
        """Init, join, leave and their kin."""
        ...

    def part(self, kind: type[Part]) -> Part:
        """This node's part of a feature, by its class. Raises Unavailable outside a cluster."""
        ...

    def nodes(self) -> NodeCalls:
        """Calls to other nodes. Raises Unavailable outside a cluster."""
        ...

    def local_state(self) -> LocalState:
        """This node's part in a cluster."""
        ...

    def now(self) -> Instant:
        """Wall-clock time."""
        ...

    def new_id(self) -> str:
        """A fresh object identifier."""
        ...

    def view(self) -> StoreView:
        """This manager's replica, perhaps behind. Raises NotASwarmManager."""
        ...

    def state(self) -> Callable[[], bytes]:
        """What encodes the present replicated state, in any thread. Raises NotASwarmManager."""
        ...

    def stale_reason(self) -> str:
        """Why the replica may be behind, in a user's words: no quorum is heard, or it lags."""
        ...

    def has_lease(self) -> bool:
        """Whether this manager leads, and a reader needs no barrier. Raises NotASwarmManager."""
        ...

    async def barrier(self, *, within: float | None = None) -> None:
        """Bring the replica up to now, in so many seconds; None: as long as a write may take.

        Raises NoQuorum, LeaderTimeout, or ReplicaBehind.
        """
        ...

    def changes(self) -> AbstractContextManager[Callable[[], Awaitable[tuple[ChangeSet, bool]]]]:
        """Inside, wait for the next change of the view, and whether all before it is void.

        That is so at first, at once: anything may have changed then. Raises NotASwarmManager.
        """
        ...

    async def service_notes(self, service: Service) -> Sequence[tuple[str, str]]:
        """Topics and lines that features add to ``service why`` beyond the replicated state."""
        ...

    def raft_status(self) -> RaftStatus:
        """Consensus as this manager sees it. Raises NotASwarmManager."""
        ...

    def event_log(self) -> EventLog | None:
        """The latest events of the cluster; None on a node that is no manager."""
        ...

    async def metric_samples(self) -> Sequence[MetricSample]:
        """What this node counts, for those who collect metrics; on every node."""
        ...

    async def host_facts(self) -> HostFacts:
        """How this machine is, and its part in its cluster; on every node, in one or not."""
        ...

    def own_events(self) -> OwnEventFilter:
        """What swarmlet does at this node's engine for itself."""
        ...

    def live_tasks(self) -> Collection[str]:
        """Identifiers of this node's tasks that have not ended."""
        ...

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        """The way to a node's engine, for what managers may ask about containers of tasks.

        Raises Unavailable when the node is down.
        """
        ...

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands (on whichever manager leads) and wait until the local replica has them.

        One that lags is not waited for. Raises the error of the first refused command, or, within
        2 s, NoQuorum or OutcomeUnknown.
        """
        ...

    def manager_health(self) -> dict[str, ManagerHealth]:
        """Managers by node identifier."""
        ...

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None:
        """Replace join tokens."""
        ...

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Replace a node's spec, role included, in one entry: all of it is done or nothing.

        Refuses a demotion that costs the quorum, and a node whose version is not ``expect``.
        """
        ...

    async def wait_role(self, node_id: str, role: Role) -> None:
        """Wait until a promotion or demotion is complete. Raises Unavailable after a while."""
        ...

    async def transfer_leadership(self, node_id: str) -> None:
        """Have a manager lead the others. Raises FailedPrecondition when it cannot take over."""
        ...

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        """Forget a node; refuses one that is up, or a manager, as the Engine API does."""
        ...

    def attachments(self) -> AttachmentManager:
        """Connects this node's plain containers to overlay networks. Raises Unavailable."""
        ...

    def publishing_services(self) -> Sequence[ServiceRecord]:
        """The services whose published ports lead from this host's addresses to their tasks."""
        ...

    async def listeners(self) -> Mapping[str, Collection[Listener]]:
        """Which programs listen on the hosts of nodes, by identifier: of all that say so in time.

        Nodes of an older release do not.
        """
        ...
