"""What the HTTP API needs of the daemon behind it. The daemon implements it; tests fake it."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from swarmlet.engine.core.networks import Endpoint
from swarmlet.engine.http import EngineHttpClient
from swarmlet.engine.own_events import OwnEventFilter
from swarmlet.host.core.facts import HostFacts
from swarmlet.manager.replica import EventLog
from swarmlet.manager.volume_client import VolumeClient
from swarmlet.model.board import RaftStatus, UsageSample
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import NetworkRecord, ServiceRecord
from swarmlet.model.listeners import Listener
from swarmlet.model.networks import DEFAULT_DATA_PORT, DEFAULT_SUBNET_SIZE
from swarmlet.model.objects import AttachedContainer
from swarmlet.model.scaling_report import ScalingReport
from swarmlet.model.specs import Availability, ClusterSpec, NodeSpec, Role, ServiceSpec
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import ChangeSet, StoreView

if TYPE_CHECKING:
    from swarmlet.images.service import ImageService

Json = dict[str, Any]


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


class NetworkPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What this node's kernel shall forward by: for people, and for programs.

    ``failure`` is why the kernel does not hold it yet, or "".
    """

    node_id: str
    text: str
    plan: Json
    failure: str = ""


class ClusterUsage(Protocol):
    """What nodes, services and tasks use, while somebody watches."""

    async def wait_ready(self) -> None:
        """Wait until all nodes that answer have said something; a second at most."""
        ...

    def history(self) -> Sequence[UsageSample]:
        """What nodes and services used in the last minutes, by time."""
        ...

    def current(self, timestamp: Instant) -> UsageSample:
        """What is used, by all nodes that answer."""
        ...


class Backend(Protocol):
    """The daemon, as its API sees it. Every method may raise SwarmletError."""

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

    def usage(self) -> AbstractContextManager[ClusterUsage]:
        """Inside, nodes are asked what they and their tasks use. Raises Unavailable."""
        ...

    async def scaling_report(self, service_id: str, trial: ServiceSpec | None) -> ScalingReport:
        """The autoscaler's figures of a service, or a dry run of ``trial``. Raises Unavailable."""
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

    async def image_service(self) -> "ImageService":
        """This node's part of the image store, which is started if need be. Raises Unavailable."""
        ...

    def running_image_service(self) -> "ImageService | None":
        """The same, only if it runs."""
        ...

    def live_tasks(self) -> Collection[str]:
        """Identifiers of this node's tasks that have not ended."""
        ...

    def volume_client(self) -> VolumeClient:
        """The way to the volumes of all nodes. Raises NotASwarmManager."""
        ...

    def protected_volumes(self) -> Collection[str]:
        """The volumes of this node that only ``swarmlet volume rm`` removes."""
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

    async def find_overlay(self, reference: str) -> NetworkRecord | None:
        """The network of the cluster that has this name or identifier, by what managers know.

        Raises Unavailable when none answers.
        """
        ...

    def publishing_services(self) -> Sequence[ServiceRecord]:
        """The services whose published ports lead from this host's addresses to their tasks."""
        ...

    def attaching(
        self, container: AttachedContainer, nameservers: tuple[str, ...] = ()
    ) -> AbstractAsyncContextManager[list[Endpoint]]:
        """Get a container of this node places in networks, in the order that it asks for them.

        Inside, the engine is asked to put it there; an EngineError from inside gives the places
        back. ``nameservers`` are asked for what is not the cluster's; () are the host's.
        """
        ...

    def resolve_container_id(self, labels: Mapping[str, str], container_id: str) -> str:
        """The identifier in the cluster of a container of this node's engine."""
        ...

    async def detach(self, ident: str, network_id: str) -> None:
        """Note that a container of this node has left a network; one that was not in it is fine."""
        ...

    async def network_plan(self) -> NetworkPlan:
        """This node's forwarding plan; on every node, and without a leader."""
        ...

    async def check_network(self, node_id: str, *, fix: bool) -> NodeCheck:
        """Have a node look at its networks, and with ``fix`` repair them; "" is this node.

        Only managers can ask others. Raises Unavailable when the node does not answer.
        """
        ...

    async def listeners(self) -> Mapping[str, Collection[Listener]]:
        """Which programs listen on the hosts of nodes, by identifier: of all that say so in time.

        Nodes of an older release do not.
        """
        ...

    async def connections(self, node_id: str, tasks: Sequence[str]) -> dict[str, int]:
        """How many TCP connections tasks of a node have, by their identifiers.

        Raises Unavailable when the node does not answer.
        """
        ...
