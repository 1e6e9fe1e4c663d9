"""The interface between the HTTP API and the daemon. The daemon implements it; tests fake it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, TypeVar

import msgspec

from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.errors import Unavailable
from swarmlet.manager.event_log import EventLog
from swarmlet.model.api.cluster_state import RestoreRequest, RestoreResult
from swarmlet.model.api.host_facts import HostFacts
from swarmlet.model.dashboard import RaftStatus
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

Part = TypeVar("Part")


class LocalState(msgspec.Struct, frozen=True, kw_only=True):
    """This node's membership in a cluster, as ``/info`` and ``/_ping`` show it.

    ``state`` is ``inactive``, ``pending``, ``active``, ``error`` or ``locked``; ``managers`` are
    the known managers, as (node ID, ``host:port``).
    """

    state: str
    node_id: str = ""
    node_addr: str = ""
    role: Role | None = None
    error: str = ""
    managers: tuple[tuple[str, str], ...] = ()


class ManagerHealth(msgspec.Struct, frozen=True, kw_only=True):
    """A manager's Raft status. ``answers``: it responds. ``reachable``: it can be dialled too."""

    leader: bool
    reachable: bool
    answers: bool = True


class InitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A validated ``POST /swarm/init``. Addresses may lack a port; empty ones are detected.

    ``data_addr`` carries overlay traffic and defaults to the advertised address.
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


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """``POST /swarm/join``, validated."""

    remote_addrs: tuple[str, ...]
    token: str
    listen_addr: str = ""
    advertise_addr: str = ""
    data_addr: str = ""
    availability: Availability = Availability.ACTIVE


class Lifecycle(Protocol):
    """The operations by which this machine enters and leaves a cluster."""

    async def init(self, request: InitRequest) -> str:
        """Form a new cluster of this node; returns its node identifier."""

    async def restore(self, request: RestoreRequest) -> RestoreResult: ...

    async def join(self, request: JoinRequest) -> None: ...

    async def leave(self, *, force: bool) -> None: ...

    async def leave_lost(self, cluster_id: str) -> None:
        """Leave a cluster whose managers are lost, and keep the images for the restored one."""

    async def unlock(self, unlock_key: str) -> None:
        """Unlock a locked manager. A wrong key is refused after a delay."""


class Backend(Protocol):
    """The daemon, as its API sees it. Every method may raise SwarmletError."""

    @property
    def lifecycle(self) -> Lifecycle: ...

    def part(self, kind: type[Part]) -> Part:
        """Return the running feature object of this class. Raises Unavailable outside a cluster."""

    def nodes(self) -> NodeCalls:
        """The client for calls to other nodes. Raises Unavailable outside a cluster."""

    def own_id(self) -> str:
        """This node's ID; "" outside a cluster."""

    def local_state(self) -> LocalState:
        """This node's membership state and role."""

    def now(self) -> Instant:
        """Wall-clock time."""

    def new_id(self) -> str: ...

    def view(self) -> StoreView:
        """This manager's replica of the state, which may be stale. Raises NotASwarmManager."""

    def state(self) -> Callable[[], bytes]:
        """Capture the state; return a thread-safe function to encode it.

        Raises NotASwarmManager.
        """

    def stale_reason(self) -> Unavailable | None:
        """Why the replica may be stale (no quorum, or it lags); None if it is current."""

    def has_lease(self) -> bool:
        """Whether this manager holds the leader's read lease. Raises NotASwarmManager."""

    async def barrier(self, *, within: float | None = None) -> None:
        """Wait until the replica has all committed writes, for at most ``within`` seconds.

        Raises NoQuorum, LeaderTimeout, or ReplicaBehind.
        """

    def changes(self) -> AbstractContextManager[Callable[[], Awaitable[tuple[ChangeSet, bool]]]]:
        """Subscribe to changes of the cluster state. Raises NotASwarmManager.

        Yields a function that waits, and returns the changes and whether to reread the whole state.
        """

    async def service_notes(self, service: Service) -> Sequence[tuple[str, str]]:
        """Extra (topic, text) lines for ``service why``, from the live data of features."""

    def raft_status(self) -> RaftStatus:
        """This manager's Raft status. Raises NotASwarmManager."""

    def event_log(self) -> EventLog | None:
        """The latest events of the cluster; None on a node that is no manager."""

    async def metric_samples(self) -> Sequence[MetricSample]:
        """This node's current metrics; works on every node."""

    async def host_facts(self) -> HostFacts:
        """Facts about this host and its cluster membership; also works outside a cluster."""

    def own_events(self) -> OwnEventFilter:
        """The filter that hides swarmlet's internal engine events from clients."""

    def live_tasks(self) -> Collection[str]:
        """Identifiers of this node's tasks that have not ended."""

    async def wait_thawed(self, exec_id: str) -> None:
        """Wait while the container of an exec on this node is paused for a copy of its volumes."""

    async def engine_of(self, node_id: str) -> EngineHttpClient:
        """An HTTP client for a node's engine. Raises Unavailable if the node is down."""

    async def propose(self, *commands: AnyCommand) -> None:
        """Commit commands through the leader and wait, unless it lags, for the local replica.

        Raises the error of the first refused command, or, within 2 s, NoQuorum or OutcomeUnknown.
        """

    def manager_health(self) -> dict[str, ManagerHealth]:
        """The Raft status of each manager, by node ID."""

    async def rotate_tokens(self, *, worker: bool, manager: bool) -> None: ...

    async def update_node(self, node_id: str, expect: int, spec: NodeSpec) -> None:
        """Replace a node's spec atomically, role included.

        Refuses a demotion that would lose the quorum, and a node whose version is not ``expect``.
        """

    async def wait_role(self, node_id: str, role: Role) -> None:
        """Wait until a promotion or demotion is complete. Raises Unavailable on timeout."""

    async def transfer_leadership(self, node_id: str) -> None:
        """Make a manager the leader. Raises FailedPrecondition if it cannot take over."""

    async def remove_node(self, node_id: str, *, force: bool) -> None:
        """Remove a node.

        Like Docker, it refuses a manager, and a running node without ``force``.
        """

    def attachments(self) -> AttachmentManager:
        """Connects this node's plain containers to overlay networks. Raises Unavailable."""

    def publishing_services(self) -> Sequence[ServiceRecord]:
        """The services that publish ports on this host's addresses."""

    async def listeners(self) -> Mapping[str, Collection[Listener]]:
        """The listening ports of each node, except nodes that time out or run an older version."""
