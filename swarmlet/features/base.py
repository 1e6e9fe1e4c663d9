"""The base classes and the context of a feature. See docs/checklists/feature.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.session import AgentSession
from swarmlet.agent.tasks.puller import ImagePuller, OpenImages
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.worker import Worker
from swarmlet.agent.usage import UsageCollector
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.agent.volumes.pause import ContainerPauser
from swarmlet.api.routing import Route
from swarmlet.engine.client import Engine
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import Unavailable
from swarmlet.model.node_faults import Faults
from swarmlet.model.objects import Service
from swarmlet.model.pressure import Shortage
from swarmlet.net.forwarder import Forwarder
from swarmlet.obs.audit_log import AuditLog
from swarmlet.obs.metrics import MetricSample
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeCalls, NodeMethod, Reply, Request
from swarmlet.runtime.clock import Rng, WallClock

if TYPE_CHECKING:
    from swarmlet.manager.leader import Leader
    from swarmlet.manager.manager import Manager

T = TypeVar("T")


class NodePart:
    """A feature's work on every node, for as long as the node is in its cluster.

    Its constructor registers its handlers with ``context.nodes``. It must do no I/O.
    """

    async def run(self) -> None:
        """Work until cancelled. An exception ends the daemon."""

    async def run_as_manager(self, manager: Manager) -> None:
        """Run background work while this node is a manager, even without a leader."""

    async def metrics(self) -> Iterable[MetricSample]:
        return ()

    def faults(self) -> Faults:
        """What is currently broken in this feature on this node, for the list of problems."""
        return {}

    async def service_notes(self, service: Service) -> Iterable[tuple[str, str]]:
        """Extra (topic, text) lines for ``service why``, such as the service's current load."""
        return ()

    async def before_shutdown(self) -> None:
        """Prepare for the host's shutdown, within a limited time. The tasks still run."""

    async def before_leave(self, *, force: bool) -> bool:
        """Hand over data that only this node has, and return whether it must stay on the disk.

        Raise FailedPrecondition to refuse the leave.
        """
        return False

    async def after_leave(self) -> None:
        """Remove swarmlet's traces from users' data, after the node has left its cluster.

        The tasks have stopped by then. Must not fail.
        """


class AgentParts(Protocol):
    session: AgentSession
    networking: NetworkManager
    forwarder: Forwarder
    usage_collector: UsageCollector
    payloads: PayloadStore
    puller: ImagePuller
    pauser: ContainerPauser
    volume_ledger: VolumeLedger
    log_keeper: LogKeeper
    #: Opens the cluster's image store for pulls. The images feature sets it.
    open_images: OpenImages

    @property
    def worker(self) -> Worker: ...

    @property
    def listen_port(self) -> int: ...

    def shortages(self) -> tuple[Shortage, ...]:
        """The supplies that this node is short of, or that have lately cost it a task."""

    async def probe(self, node_id: str, addr: str) -> bool:
        """Whether the daemon of a node answers at an address."""

    async def wait_started(self) -> None:
        """Wait until paused containers are resumed and the task worker runs."""

    async def save_users_of(self, volumes: Collection[str]) -> bool:
        """Save the state of the tasks that mount these volumes. False if the disk refuses that."""


class FeatureContext(NamedTuple):
    nodes: NodeCalls
    engine: Engine
    #: An HTTP client for the engine of a node, by its ID. Raises Unavailable.
    engine_of: Callable[[str], Awaitable[EngineHttpClient]]
    agent: AgentParts
    #: Returns this node's manager, or None on a worker.
    manager: Callable[[], Manager | None]
    #: The daemon's state directory.
    directory: Path
    audit_log: AuditLog
    now: WallClock
    rng: Rng
    #: The node parts of all features.
    parts: Sequence[NodePart]
    #: The ACME directory for a cluster that names none; "" for the cluster's own CA.
    acme_directory: str = ""
    #: What is broken in the node's core, apart from its network.
    core_faults: Callable[[], Faults] = dict

    def part(self, kind: type[T]) -> T:
        return next(part for part in self.parts if isinstance(part, kind))

    def leading(self) -> tuple[Manager, Leader]:
        """This node's manager and its leadership. Raises Unavailable unless this node leads."""
        manager = self.manager()
        if manager is None or manager.leader is None:
            raise Unavailable("no manager leads")
        return manager, manager.leader

    def leader_task(self, kind: type[T]) -> T:
        """A feature's leader task, by its class. Raises Unavailable unless this node leads."""
        return next(task for task in self.leading()[1].tasks if isinstance(task, kind))

    async def call_leader(self, method: NodeMethod[Request, Reply], request: Request) -> Reply:
        """Call the leader from a manager, once. Raises the leader's refusal, or Unavailable."""
        if (manager := self.manager()) is None:
            raise Unavailable("this node is not a manager")

        async def call(leader: str) -> Reply:
            if (node := manager.replica.view.node(leader)) is None:
                raise manager.proposer.no_quorum_error()
            return await self.nodes.call(Peer(node.id, node.manager_addr), method, request)

        return await manager.proposer.call_leader(call)


class Feature(NamedTuple):
    """The parts of one feature, each optional. :mod:`swarmlet.features.all` lists the features."""

    routes: Sequence[Route] = ()
    parts: Sequence[Callable[[FeatureContext], NodePart]] = ()
