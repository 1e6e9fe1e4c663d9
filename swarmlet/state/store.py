"""Tables and indexes of the replicated state.

The tables hold immutable objects, and only :mod:`swarmlet.state.fsm` changes them, between two
awaits of the event loop. So a reader needs no copy and no lock: a :class:`StoreView` is valid until
its reader's next ``await``. Every lookup that a loop needs has an index here, so that the cost of a
loop grows with the change, not with the cluster.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from swarmlet.model.access.grants import StackGrants
from swarmlet.model.capabilities import Capability
from swarmlet.model.cluster_backups.settings import ROW, BackupProgress, ClusterBackups
from swarmlet.model.encryption_changes import EncryptionChange
from swarmlet.model.forwarding import Attachment
from swarmlet.model.https.certificates import CertificateIssuers, HostCertificate
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.lineage import EPOCHS_KEPT, Epoch
from swarmlet.model.notifications.records import (
    Notification,
    NotificationReceiver,
    ReportedProblem,
    Silence,
)
from swarmlet.model.objects import (
    AttachedContainer,
    Cluster,
    Config,
    Network,
    Node,
    NodeState,
    Revision,
    Secret,
    Service,
    Task,
    TaskState,
)
from swarmlet.model.outcomes import VersionOutcome
from swarmlet.model.recovery import Recovery
from swarmlet.model.return_points import ReturnPoint
from swarmlet.model.schedules.labels import CRONJOB_ENABLE, is_cronjob_tool
from swarmlet.model.schedules.runs import ScheduleStatus
from swarmlet.model.sidecars import main_name
from swarmlet.model.since import Introduced, knows
from swarmlet.model.specs import Labels, PortConfig, Role
from swarmlet.model.stack_plans import Plan
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.model.stack_standing import StackStanding
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.volumes.service_mounts import RemovedService
from swarmlet.model.volumes.uses import VolumeUse
from swarmlet.model.web import WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats, tables
from swarmlet.state.commands import Command, Outcome
from swarmlet.state.ipam import AddressPool, PoolSnapshot
from swarmlet.state.stack_histories import HistoryTable
from swarmlet.state.tables import (
    ImageTable,
    KeyedTable,
    NamedTable,
    NameIndex,
    RouteTable,
    SequenceTable,
    Table,
    VolumeTable,
)

_C = TypeVar("_C", bound=Command)
_I = TypeVar("_I")
_K = TypeVar("_K")
_V = TypeVar("_V")

SlotKey = tuple[str, int, str]

#: A published port: protocol and number.
PortKey = tuple[str, int]

#: The objects whose changes are events. As in Docker, tasks have none; their containers do.
EventSubject: TypeAlias = Node | Service | Network | Secret | Config

#: An object before and after a write; None if it did not exist, or was removed.
ObjectChange: TypeAlias = tuple[EventSubject | None, EventSubject | None]

_NONE: Final[dict[str, Task]] = {}

#: The number of tasks in one step of a scan, which takes about a millisecond.
SCAN_BATCH: Final = 2_000


class ServiceNotice(NamedTuple):
    """A feature's message about a service. It becomes an event and is not stored."""

    service: Service
    topic: str
    message: str
    warning: bool


class ChangeSet:
    """The keys that applied entries have written, by table. Watchers accumulate these."""

    __slots__ = ("cluster", "containers", "keys", "networks", "nodes", "services", "tasks")

    def __init__(self) -> None:
        self.cluster = False
        self.containers: set[str] = set()
        self.networks: set[str] = set()
        self.nodes: set[str] = set()
        self.services: set[str] = set()
        self.tasks: dict[str, Task] = {}  # the task as it is after the change, or was when deleted
        #: The written keys of the declared tables, by the name of the table.
        self.keys: defaultdict[str, set[str]] = defaultdict(set)

    def of(self, table: Table) -> set[str]:
        return self.keys[table.name]

    @property
    def volumes(self) -> set[str]:
        """The names of the volumes whose groups were written."""
        return self.keys["volumes"]

    def merge(self, other: "ChangeSet") -> None:
        self.cluster |= other.cluster
        self.containers |= other.containers
        self.networks |= other.networks
        self.nodes |= other.nodes
        self.services |= other.services
        self.tasks |= other.tasks
        for name, keys in other.keys.items():
            self.keys[name] |= keys

    def __bool__(self) -> bool:
        core = self.tasks or self.services or self.nodes or self.networks or self.containers
        return bool(core) or self.cluster or any(self.keys.values())


class StoreView:
    """The state and all its reading methods. Do not keep a view across an ``await``."""

    def __init__(self) -> None:
        # The declared tables, in the order in which a snapshot stores them: a new one comes last.
        self.secrets = NamedTable(Secret)
        self.configs = NamedTable(Config)
        #: The latest changes of each service's spec (:mod:`.history`).
        self.histories = KeyedTable(tuple[Revision, ...], since=formats.FIRST, watched=False)
        #: The labels of each removed service that still has tasks.
        self.tombstones = KeyedTable(Labels, since=formats.V0_2, watched=False)
        self.images = ImageTable(since=formats.V0_2)
        #: The status of each scheduled job. A write counts as a change of the service.
        self.schedules = KeyedTable(ScheduleStatus, since=formats.V0_2, watched=False)
        self.volumes = VolumeTable(since=formats.V0_2)
        self._epochs = SequenceTable(Epoch, since=formats.V0_3)
        self.deployments = HistoryTable(since=formats.V0_3)
        #: What the deployers of each stack may use beyond the default policy.
        self.grants = KeyedTable(StackGrants, since=formats.V0_3, watched=False)
        self.routes = RouteTable(since=formats.V0_3)
        #: The certificates of routes by host name, and their issuers. Both hold private keys.
        self.certificates = KeyedTable(HostCertificate, since=formats.V0_3)
        self.certificate_issuers = KeyedTable(CertificateIssuers, since=formats.V0_3)
        #: The receivers of notifications by name. Their URLs are secrets.
        self.receivers = KeyedTable(NotificationReceiver, since=formats.V0_3)
        self.silences = KeyedTable(Silence, since=formats.V0_3, watched=False)
        self.reported_problems = KeyedTable(ReportedProblem, since=formats.V0_3, watched=False)
        #: The messages that a receiver has yet to get, by number.
        self.outbox = KeyedTable(Notification, since=formats.V0_3)
        #: The links and sessions of the web page, by ID.
        self.web_sessions = KeyedTable(WebSession, since=formats.V0_3, watched=False)
        #: The ports at which the last versions of each service listened (:mod:`.serving`).
        self.listened = KeyedTable(
            tuple[tuple[int, tuple[int, ...]], ...], since=formats.V0_4, watched=False
        )
        #: The stacks that have used each name, by its kind (:mod:`.claims`).
        self.claims = KeyedTable(dict[str, tuple[str, ...]], since=formats.V0_4, watched=False)
        #: The services whose tasks a deployer controls, so that their networks are confined.
        #: Each has the short names that deployers wrote, which hold only inside its stack.
        self.confined = KeyedTable(tuple[str, ...], since=formats.V0_4, watched=False)
        #: Where each volume was written without a group, the latest use last (:mod:`.volume_uses`).
        self.volume_uses = KeyedTable(tuple[VolumeUse, ...], since=formats.V0_5)
        #: The ports of each service at which one replica listens while others stand by.
        self.exclusive_ports = KeyedTable(tuple[int, ...], since=formats.V0_5, watched=False)
        #: When a user stopped each service (:mod:`.stopping`). A write changes the service too.
        self.stopped = KeyedTable(Instant, since=formats.V0_5, watched=False)
        #: The settings of the cluster's own backups, and how far these are. Each has one row.
        self.backup_settings = KeyedTable(ClusterBackups, since=formats.V0_5)
        self.backup_progress = KeyedTable(BackupProgress, since=formats.V0_5)
        #: One row, if this cluster has come back from a backup on new machines.
        self.recoveries = KeyedTable(Recovery, since=formats.V0_5)
        #: By :func:`.checks.check_key`, for each backup repository that the cluster relies on.
        self.repository_checks = KeyedTable(RepositoryCheck, since=formats.V0_6)
        #: When each of the last removed nodes was removed, by its host name.
        self.removed_hosts = KeyedTable(Instant, since=formats.V0_6, watched=False)
        #: What commands have handed over for each stack (:mod:`.plans`).
        self.plans = KeyedTable(tuple[Plan, ...], since=formats.V0_6)
        #: When a plan stopped each service for a job. The leader starts these again.
        self.held_for_jobs = KeyedTable(Instant, since=formats.V0_6, watched=False)
        #: One row, once an admin has asked to turn the encryption of all traffic on or off.
        self.encryption_changes = KeyedTable(EncryptionChange, since=formats.V0_6)
        #: By service. Read it through :func:`swarmlet.control.outcomes.judge.outcome_of`.
        self.outcomes = KeyedTable(VersionOutcome, since=formats.V0_7)
        #: The wanted and the proven versions of each stack (:mod:`.stacks.standing`).
        self.standings = KeyedTable(StackStanding, since=formats.V0_7, watched=False)
        #: By name (:mod:`.stacks.removed_services`).
        self.removed_services = KeyedTable(RemovedService, since=formats.V0_7, watched=False)
        #: The rehearsals of deployments, by their IDs.
        self.rehearsals = KeyedTable(Rehearsal, since=formats.V0_7)
        #: The points to which the data of stacks can return, by their IDs.
        self.return_points = KeyedTable(ReturnPoint, since=formats.V0_7)

        self.tables: Final[list[Table]] = []
        for name, table in vars(self).items():
            if isinstance(table, Table):
                table.name = name.removeprefix("_")
                self.tables.append(table)

        #: The Raft index of the last applied entry.
        self.index = 0
        #: The highest format of the applied entries, which is the one that the cluster writes.
        self.format = formats.FIRST
        #: The format whose rules apply: that of the entry being applied, else of the next entry.
        self.effective_format = formats.FIRST
        #: None before the first entry of a new cluster.
        self.cluster: Cluster | None = None
        self._edit_indexes: dict[str, int] = {}
        self._networks: dict[str, Network] = {}
        self.network_names = NameIndex()
        self._pools: dict[str, AddressPool] = {}
        self._ingress: list[tuple[Network, AddressPool]] = []
        self._services_by_network: dict[str, dict[str, Service]] = {}
        self._published: dict[PortKey, frozenset[str]] = {}
        self._containers: dict[str, AttachedContainer] = {}
        self._containers_by_node: dict[str, dict[str, AttachedContainer]] = {}
        self._nodes: dict[str, Node] = {}
        #: Bit n is set while a node has the number n.
        self.node_numbers = 0
        self._down: set[str] = set()
        self._manager_addrs: dict[str, str] = {}
        self._nodes_by_key: dict[str, dict[str, None]] = {}
        self._services: dict[str, Service] = {}
        self._cronjob_tools: set[str] = set()
        self._tasks: dict[str, Task] = {}
        self.service_names = NameIndex()
        self._tasks_by_service: dict[str, dict[str, Task]] = {}
        self._globals: dict[str, Service] = {}
        self._active_tasks: dict[str, dict[str, Task]] = {}
        self._stopping: dict[str, dict[str, Task]] = {}
        self._evictions: dict[str, dict[str, Task]] = {}
        self._steady: dict[str, dict[SlotKey, Task]] = {}
        self._unsteady: dict[str, dict[SlotKey, None]] = {}
        self._tasks_by_node: dict[str, dict[str, Task]] = {}
        self._tasks_by_slot: dict[SlotKey, dict[str, Task]] = {}
        self._unassigned: dict[str, Task] = {}
        #: Sidecars by the name of their main service, and their tasks by the ID of their main task.
        self._sidecars: dict[str, dict[str, Service]] = {}
        self._tasks_by_main: dict[str, dict[str, Task]] = {}
        #: By the short identifier of the container.
        self._tasks_by_container: dict[str, dict[str, Task]] = {}

    @property
    def cluster_backups(self) -> ClusterBackups | None:
        """The settings of the cluster's own backups; None while these are off."""
        return self.backup_settings.get(ROW)

    @property
    def has_all_stacks(self) -> bool:
        """Whether this view shows all stacks, which it does not for a client limited to some."""
        return True

    @property
    def recovery(self) -> Recovery | None:
        return self.recoveries.get(ROW)

    @property
    def is_recovering(self) -> bool:
        """Whether a recovery has yet to restore images, which a new backup would then lack."""
        recovery = self.recovery
        if recovery is None:
            return False
        return not recovery.has_tried_images or bool(recovery.image_error)

    @property
    def epochs(self) -> tuple[Epoch, ...]:
        """The records of the latest leaders' terms, the oldest first."""
        return self._epochs.values

    @property
    def cluster_labels(self) -> Labels:
        """The labels that hold the cluster's settings; none before the cluster is created."""
        return self.cluster.spec.labels if self.cluster else {}

    def supports(self, thing: Introduced) -> bool:
        """Whether all managers have a capability, a label or a kind of problem."""
        return knows(self.format, thing)

    def require(self, capability: Capability) -> None:
        """Raise FailedPrecondition unless all managers have a capability."""
        if not self.supports(capability):
            raise formats.older_manager(capability.lack)

    @property
    def is_rehearsal(self) -> bool:
        """Whether the real cluster runs elsewhere, so that this one must reach nothing outside."""
        return self.cluster is not None and self.cluster.is_rehearsal

    def rehearsal_in(self, stack: str) -> Rehearsal | None:
        """The rehearsal whose copy a stack is."""
        return next((r for r in self.rehearsals.values() if r.holds_name and r.copy == stack), None)

    def last_edit_index(self, ident: str) -> int:
        """The index at which a user last changed the cluster or a node; 0 if it does not exist.

        The index is not stored: after a snapshot is restored, it is the object's version.
        """
        return self._edit_indexes.get(ident, 0)

    def node(self, node_id: str) -> Node | None:
        return self._nodes.get(node_id)

    def nodes(self) -> Collection[Node]:
        return self._nodes.values()

    def down_nodes(self) -> AbstractSet[str]:
        return self._down

    def manager_addrs(self) -> Mapping[str, str]:
        return self._manager_addrs

    def tunnel_key_owners(self, key: str) -> Collection[str]:
        """Identifiers of the nodes that have announced this public key."""
        return self._nodes_by_key.get(key, ())

    def service(self, service_id: str) -> Service | None:
        return self._services.get(service_id)

    def service_by_name(self, name: str) -> Service | None:
        service_id = self.service_names.owner(name)
        return None if service_id is None else self._services[service_id]

    def services(self) -> Iterable[Service]:
        return self._services.values()

    def global_services(self) -> Iterable[Service]:
        return self._globals.values()

    def sidecars_naming(self, name: str) -> Collection[Service]:
        """The sidecars whose labels name this main service, which need not exist."""
        return self._sidecars.get(name, {}).values()

    def sidecar_tasks(self, main_task: str) -> Collection[Task]:
        """The tasks of the sidecars of one main task, ended ones included."""
        return self._tasks_by_main.get(main_task, _NONE).values()

    def history(self, service_id: str) -> tuple[Revision, ...]:
        """The latest changes of a service's spec, the oldest first."""
        return self.histories.rows.get(service_id, ())

    def schedule(self, service_id: str) -> ScheduleStatus | None:
        """A scheduled job's status: its progress in the cron schedule, and its runs."""
        return self.schedules.rows.get(service_id)

    def cronjob_tool(self) -> Service | None:
        """A service that runs swarm-cronjob, if there is one."""
        return self._services[min(self._cronjob_tools)] if self._cronjob_tools else None

    def removed_labels(self, service_id: str) -> Labels | None:
        """The labels of a removed service, kept while it has tasks (not in log format 5)."""
        return self.tombstones.rows.get(service_id)

    def network(self, network_id: str) -> Network | None:
        return self._networks.get(network_id)

    def network_by_name(self, name: str) -> Network | None:
        network_id = self.network_names.owner(name)
        return None if network_id is None else self._networks[network_id]

    def networks(self) -> Iterable[Network]:
        return self._networks.values()

    def ingress_networks(self) -> list[Network]:
        """The ingress networks, which serve published ports, the oldest first."""
        return [network for network, _ in self._ingress]

    def ingress_with_capacity(self, now: Instant) -> Network | None:
        """The oldest ingress network that has a free address."""
        return next((net for net, pool in self._ingress if pool.unowned and pool.free(now)), None)

    def services_in(self, network_id: str) -> Iterable[Service]:
        return self._services_by_network.get(network_id, {}).values()

    def address_holders(self, network_id: str) -> Collection[str]:
        """The identifier of the service, task or container for each used address of a network."""
        pool = self._pools.get(network_id)
        return () if pool is None else pool.holders

    def allocated_addresses(self, network_id: str) -> int:
        return len(self.address_holders(network_id))

    def free_addresses(self, network_id: str, now: Instant) -> int:
        """The number of addresses of a network that can be allocated now."""
        pool = self._pools.get(network_id)
        return 0 if pool is None else pool.free(now)

    def container(self, ident: str) -> AttachedContainer | None:
        return self._containers.get(ident)

    def attached_containers(self) -> list[AttachedContainer]:
        """All attached containers, sorted by identifier."""
        return [self._containers[k] for k in sorted(self._containers)]

    def containers_on_node(self, node_id: str) -> Iterable[AttachedContainer]:
        return self._containers_by_node.get(node_id, {}).values()

    def publisher(self, key: PortKey) -> Service | None:
        """The service that publishes this port on all nodes; of several, the one that runs."""
        publishers = self.publishers(key)
        if len(publishers) > 1:
            one_offs = filter(None, (each.live_one_off for each in self._containers.values()))
            served = {one_off.service_id for one_off in one_offs if one_off.takes_clients}
            publishers.sort(key=lambda each: (each.id in self.stopped, each.id not in served))
        return publishers[0] if publishers else None

    def publishers(self, key: PortKey) -> list[Service]:
        """All services that have this port (:mod:`.shared_ports`)."""
        return [self._services[ident] for ident in sorted(self._published.get(key, ()))]

    def task(self, task_id: str) -> Task | None:
        return self._tasks.get(task_id)

    def task_by_container(self, container: str) -> Task | None:
        """The latest task of a container, by a prefix of its ID of at least ``SHORT_ID``."""
        tasks = self._tasks_by_container.get(container[:SHORT_ID], _NONE).values()
        users = (task for task in tasks if task.container_id.startswith(container))
        return max(users, key=lambda task: (task.is_placed, task.created_at, task.id), default=None)

    def tasks(self) -> Iterable[Task]:
        return self._tasks.values()

    def tasks_of_service(self, service_id: str) -> Collection[Task]:
        """Tasks of a service, ended ones included; also of a service that was removed."""
        return self._tasks_by_service.get(service_id, _NONE).values()

    def active_tasks(self, service_id: str) -> Collection[Task]:
        """The tasks that fill a service's slots; see :attr:`Task.is_active`."""
        return self._active_tasks.get(service_id, _NONE).values()

    def stopping_tasks(self, service_id: str) -> Collection[Task]:
        """The tasks of a service that should stop and have not ended yet."""
        return self._stopping.get(service_id, _NONE).values()

    def open_evictions(self) -> Mapping[str, Mapping[str, Task]]:
        """Tasks with an open eviction, by service and identifier."""
        return self._evictions

    def steady_slots(self, service_id: str) -> Mapping[SlotKey, Task]:
        """The slots whose only live task is active and runs without error, with that task."""
        return self._steady.get(service_id, {})

    def unsteady_slots(self, service_id: str) -> Collection[SlotKey]:
        """A service's non-empty slots, except those whose one live task runs without error."""
        return self._unsteady.get(service_id, {})

    def tasks_on_node(self, node_id: str) -> Collection[Task]:
        """Tasks assigned to a node, ended ones included."""
        return self._tasks_by_node.get(node_id, _NONE).values()

    def tasks_in_slot(self, key: SlotKey) -> Collection[Task]:
        """All tasks of one slot, ended ones included; see :attr:`Task.slot_key`."""
        return self._tasks_by_slot.get(key, _NONE).values()

    def unassigned(self) -> Iterable[Task]:
        """Tasks that wait for the scheduler."""
        return self._unassigned.values()


class Store(StoreView):
    """The state with its writing methods, which only ``apply`` and snapshots call."""

    def __init__(self) -> None:
        super().__init__()
        #: The time of the entry being applied. The quarantine of a released address starts then.
        self.at = Instant(0)
        self.change = ChangeSet()
        self._written: list[ObjectChange] = []
        self._notices: list[ServiceNotice] = []

    def put(self, table: KeyedTable[_V], key: str, value: _V) -> None:
        table.rows[key] = value
        if table.watched:
            self.change.of(table).add(key)

    def delete(self, table: KeyedTable[_V], key: str) -> None:
        """Remove a row of a keyed table, if it exists."""
        table.rows.pop(key, None)
        if table.watched:
            self.change.of(table).add(key)

    def add_epoch(self, epoch: Epoch) -> None:
        """Record a new leadership, and drop the oldest beyond :data:`EPOCHS_KEPT`."""
        self._epochs.values = (*self.epochs, epoch)[-EPOCHS_KEPT:]

    def put_cluster(self, cluster: Cluster) -> None:
        if tables.is_edit(self.cluster, cluster):
            self._edit_indexes[cluster.id] = cluster.version
        self.cluster = cluster
        self.change.cluster = True

    def put_node(self, node: Node) -> None:
        old = self._nodes.get(node.id)
        if old is None or not node.is_only_measured_since(old):  # or events would never rest
            self.record_write(old, node)
        if tables.is_edit(old, node):
            self._edit_indexes[node.id] = node.version
        self._nodes[node.id] = node
        if old is not None:
            self._unindex_node(old)
        self.node_numbers |= (1 << node.number) & ~1
        if node.manager_addr:
            self._manager_addrs[node.id] = node.manager_addr
        for key in _tunnel_keys(node):
            self._nodes_by_key.setdefault(key, {})[node.id] = None
        if node.status.state is NodeState.DOWN:
            self._down.add(node.id)
        self.change.nodes.add(node.id)
        if not old or (old.role, old.spec, old.schedulable) != (
            node.role,
            node.spec,
            node.schedulable,
        ):
            self.touch_managers()

    def touch_managers(self) -> None:
        """Mark all managers as changed, so loops recheck if they may run a deployer's tasks."""
        nodes = self._nodes.values() if self.grants else ()
        self.change.nodes.update(node.id for node in nodes if node.role is Role.MANAGER)

    def delete_node(self, node_id: str) -> None:
        """Remove a node; its tasks stay."""
        self._unindex_node(self._nodes[node_id])
        self.record_write(self._nodes.pop(node_id), None)
        self._edit_indexes.pop(node_id, None)
        self.change.nodes.add(node_id)
        self.touch_managers()

    def _unindex_node(self, node: Node) -> None:
        self.node_numbers &= ~(1 << node.number)
        self._down.discard(node.id)
        self._manager_addrs.pop(node.id, None)
        for key in _tunnel_keys(node):
            _discard(self._nodes_by_key, key, node.id)

    def put_network(self, network: Network) -> None:
        """Insert a network. Its range of addresses never changes."""
        self.record_write(None, network)
        self._networks[network.id] = network
        self.network_names.reserve(network.spec.name, network.id)
        reserved = (network.gateway, *network.spec.addresses.auxiliary_addresses.values())
        self._pools[network.id] = AddressPool(network.subnet, network.pool, reserved)
        if network.spec.ingress:
            self._ingress.append((network, self._pools[network.id]))
            self._ingress.sort(key=lambda entry: (entry[0].version, entry[0].id))
        self.change.networks.add(network.id)

    def delete_network(self, network_id: str) -> None:
        """Remove an unused network."""
        old = self._networks.pop(network_id)
        self.record_write(old, None)
        self.network_names.release(old.spec.name)
        del self._pools[network_id]
        self._ingress = [entry for entry in self._ingress if entry[0] is not old]
        self.change.networks.add(network_id)

    def allocate_address(self, network_id: str, owner: str) -> str:
        """Allocate an address of a network to ``owner``; return "" if none is free."""
        if (pool := self._pools.get(network_id)) is None:
            return ""
        address = pool.allocate(owner, self.at)
        if not address and self.effective_format >= formats.V0_4:
            return pool.allocate_out_of_turn(owner, self.at)
        return address

    def is_allocatable(self, network_id: str, address: str) -> bool:
        """Whether an address is in a network's subnet and not reserved; it may be in use."""
        pool = self._pools.get(network_id)
        return pool is not None and pool.has(address)

    def address_owner(self, network_id: str, address: str) -> str:
        pool = self._pools.get(network_id)
        return "" if pool is None else pool.owner(address)

    def release_addresses(self, owner: str, attachments: Iterable[Attachment]) -> None:
        for attachment in attachments:
            pool = self._pools.get(attachment.network_id)
            if pool is not None and attachment.address:
                pool.release(owner, attachment.address, self.at)

    def _reserve_addresses(self, owner: str, attachments: Iterable[Attachment]) -> None:
        for attachment in attachments:
            pool = self._pools.get(attachment.network_id)
            if pool is not None and attachment.address:
                pool.reserve(owner, attachment.address)

    def snapshot_pools(self) -> list[PoolSnapshot]:
        """The cursor and the quarantined addresses of each address pool, for a snapshot."""
        return [self._pools[k].snapshot(k) for k in sorted(self._pools)]

    def restore_pools(self, pools: Iterable[PoolSnapshot]) -> None:
        for pool in pools:
            self._pools[pool.network_id].restore(pool)

    def put_service(self, service: Service) -> None:
        old = self._services.get(service.id)
        self.record_write(old, service)
        if old is not None:
            self.service_names.release(old.spec.name)
            self._unindex_service(old, retained=service.attachments)
        self._reserve_addresses(service.id, service.attachments)
        for attachment in service.attachments:
            self._services_by_network.setdefault(attachment.network_id, {})[service.id] = service
        for key in ingress_ports(service.ports):
            self._published[key] = self._published.get(key, frozenset()) | {service.id}
            self.change.services.update(self._published[key])  # the port may have changed hands
        self._services[service.id] = service
        if main := main_name(service.spec):
            self._sidecars.setdefault(main, {})[service.id] = service
        self._index_cronjob_tool(service.id, is_tool=is_cronjob_tool(service.spec))
        self.service_names.reserve(service.spec.name, service.id)
        self._globals.pop(service.id, None)
        if service.spec.is_global:
            self._globals[service.id] = service
        self.change.services.add(service.id)

    def put_routes(self, service_id: str, routes: tuple[RouteRecord, ...]) -> None:
        if routes != self.routes.of(service_id):
            self.routes.put(service_id, routes)
            self.change.of(self.routes).add(service_id)
            self.change.services.add(service_id)

    def _index_cronjob_tool(self, service_id: str, *, is_tool: bool) -> None:
        """Mark services with swarm-cronjob's labels as changed when that tool comes or goes."""
        if is_tool != (service_id in self._cronjob_tools):
            self._cronjob_tools ^= {service_id}
            labelled = (s.id for s in self.services() if CRONJOB_ENABLE.name in s.spec.labels)
            self.change.services.update(labelled)

    def delete_service(self, service_id: str) -> None:
        """Remove a service. Its tasks stay, and so does what :meth:`forget_service` deletes."""
        old = self._services.pop(service_id)
        self.delete(self.schedules, service_id)
        self.delete(self.listened, service_id)
        self.delete(self.exclusive_ports, service_id)
        self.delete(self.confined, service_id)
        self.delete(self.held_for_jobs, service_id)
        self._index_cronjob_tool(service_id, is_tool=False)
        self.record_write(old, None)
        self.service_names.release(old.spec.name)
        self._unindex_service(old)
        self._globals.pop(service_id, None)
        self.change.services.add(service_id)
        # Their nodes then end them: they would run on without the service's network policy.
        for container in self.attached_containers():
            if container.one_off and container.one_off.service_id == service_id:
                self.delete_container(container.id)

    def forget_service(self, service_id: str) -> None:
        """Delete a removed service's other records. Its stack's history must read them first."""
        self.delete(self.histories, service_id)
        self.delete(self.outcomes, service_id)
        self.delete(self.stopped, service_id)

    def _unindex_service(self, old: Service, *, retained: tuple[Attachment, ...] = ()) -> None:
        _discard(self._sidecars, main_name(old.spec), old.id)
        addresses = {attachment.address for attachment in retained}
        self.release_addresses(old.id, (a for a in old.attachments if a.address not in addresses))
        for attachment in old.attachments:
            _discard(self._services_by_network, attachment.network_id, old.id)
        for key in ingress_ports(old.ports):
            if others := self._published.pop(key) - {old.id}:
                self._published[key] = others
                self.change.services.update(others)

    def put_task(self, task: Task) -> None:
        """Insert or replace a task. It keeps its addresses until it has ended."""
        old = self._tasks.get(task.id)
        if old is not None:
            self._unindex(old, task)
            if old.sidecar_volumes != task.sidecar_volumes:
                self.volumes.remove_task(old)
                self.volumes.add_task(task)
        else:
            self.volumes.add_task(task)
        if not task.status.state.ended:
            self._reserve_addresses(task.id, task.attachments)
        elif old is not None and not old.status.state.ended:
            self.release_addresses(task.id, old.attachments)
        self._tasks[task.id] = task
        self._tasks_by_service.setdefault(task.service_id, {})[task.id] = task
        key = task.slot_key
        self._tasks_by_slot.setdefault(key, {})[task.id] = task
        self._index_slot(key)
        if old is not None and old.slot_key != key:
            self._index_slot(old.slot_key)
        if task.node_id:
            self._tasks_by_node.setdefault(task.node_id, {})[task.id] = task
        if task.container_id:
            self._tasks_by_container.setdefault(task.container_id[:SHORT_ID], {})[task.id] = task
        self._index_state(task)
        self.change.tasks[task.id] = task

    def _index_state(self, task: Task) -> None:
        if task.main_task:
            self._tasks_by_main.setdefault(task.main_task, {})[task.id] = task
        if task.is_active:
            self._active_tasks.setdefault(task.service_id, {})[task.id] = task
            if task.status.state <= TaskState.PENDING:
                self._unassigned[task.id] = task
        elif not task.status.state.ended:
            self._stopping.setdefault(task.service_id, {})[task.id] = task
        if task.eviction is not None and task.eviction.is_open:
            self._evictions.setdefault(task.service_id, {})[task.id] = task

    def delete_task(self, task_id: str) -> None:
        old = self._tasks.pop(task_id)
        self._unindex(old)
        _discard(self._tasks_by_main, old.main_task, task_id)
        self.volumes.remove_task(old)
        self._index_slot(old.slot_key)
        if old.service_id not in self._tasks_by_service:
            self.delete(self.tombstones, old.service_id)
        if not old.status.state.ended:
            self.release_addresses(task_id, old.attachments)
        self.change.tasks[task_id] = old

    def put_container(self, container: AttachedContainer) -> None:
        """Insert or replace an attached container; it stays on its node."""
        old = self._containers.get(container.id)
        if old is not None:
            addresses = {a.address for a in container.attachments}
            self.release_addresses(
                old.id, (a for a in old.attachments if a.address not in addresses)
            )
        self._reserve_addresses(container.id, container.attachments)
        self._containers[container.id] = container
        self._containers_by_node.setdefault(container.node_id, {})[container.id] = container
        self.change.containers.add(container.id)

    def delete_container(self, ident: str) -> None:
        """Remove an attached container and release its addresses."""
        old = self._containers.pop(ident)
        self.release_addresses(ident, old.attachments)
        _discard(self._containers_by_node, old.node_id, ident)
        self.change.containers.add(ident)

    def replace_volumes(self, old: Iterable[VolumeGroup], new: Iterable[VolumeGroup]) -> None:
        for groups, write in ((old, self.volumes.remove), (new, self.volumes.add)):
            for group in groups:
                write(group)
                self.change.volumes.update(group.names)

    def take_change(self) -> ChangeSet:
        """Return the changes since the last call, and start a new change set."""
        change = self.change
        self.change = ChangeSet()
        return change

    def record_write(self, old: EventSubject | None, new: EventSubject | None) -> None:
        """Queue the event of an object that is created, updated or removed."""
        self._written.append((old, new))

    def take_written(self) -> list[ObjectChange]:
        """Return and clear the queue of changed objects for which events are due."""
        written = self._written
        self._written = []
        return written

    def announce(
        self, service: Service, topic: str, message: str, *, warning: bool = False
    ) -> None:
        """Emit an event about a service, and mark the service as changed for watchers."""
        self._notices.append(ServiceNotice(service, topic, message, warning))
        self.change.services.add(service.id)

    def take_notices(self) -> list[ServiceNotice]:
        """Return the notices about services since the last call, in order."""
        notices = self._notices
        self._notices = []
        return notices

    def _unindex(self, task: Task, new: Task | None = None) -> None:
        """Remove a task from the lookup indexes, before it is deleted or replaced by ``new``.

        Entries that ``new`` will overwrite stay, unless log format 5 depends on their order.
        """
        _discard(self._tasks_by_service, task.service_id, task.id)
        _discard(self._tasks_by_node, task.node_id, task.id)
        if new is None or new.slot_key != task.slot_key:
            _discard(self._tasks_by_slot, task.slot_key, task.id)
        if new is None or new.container_id != task.container_id:
            _discard(self._tasks_by_container, task.container_id[:SHORT_ID], task.id)
        if new is None or not new.is_active:
            _discard(self._active_tasks, task.service_id, task.id)
        _discard(self._stopping, task.service_id, task.id)
        if task.eviction is not None:
            _discard(self._evictions, task.service_id, task.id)
        self._unassigned.pop(task.id, None)

    def _index_slot(self, key: SlotKey) -> None:
        service_id = key[0]
        tasks = self._tasks_by_slot.get(key, _NONE)
        living = [task for task in tasks.values() if not task.status.state.ended]
        _discard(self._steady, service_id, key)
        _discard(self._unsteady, service_id, key)
        if len(living) == 1 and _is_steady(living[0]):
            self._steady.setdefault(service_id, {})[key] = living[0]
        elif tasks:
            self._unsteady.setdefault(service_id, {})[key] = None

    def core_tables(self) -> tuple[list[Node], list[Service], list[Task], list[Network]]:
        """Copies of the nodes, services, tasks and networks. All but the many tasks are sorted."""
        return (
            [self._nodes[k] for k in sorted(self._nodes)],
            [self._services[k] for k in sorted(self._services)],
            list(self._tasks.values()),
            [self._networks[k] for k in sorted(self._networks)],
        )


_Apply: TypeAlias = Callable[[Store, _C, Instant], Outcome]

#: The function that applies each type of command.
APPLY_FUNCTIONS: Final[dict[type[Command], _Apply[Any]]] = {}


def applies(function: _Apply[_C]) -> _Apply[_C]:
    """Register the function that applies a command: the type of its parameter ``command``."""
    APPLY_FUNCTIONS[function.__annotations__["command"]] = function
    return function


def task_batches(tasks: Iterable[Task]) -> Iterator[list[Task]]:
    """Copy tasks now, for a scan in short steps between which the state may change."""
    copy = list(tasks)
    return (copy[start : start + SCAN_BATCH] for start in range(0, len(copy), SCAN_BATCH))


def full_change_set(view: StoreView) -> ChangeSet:
    """A change set of everything, for a loop's first pass. The many tasks are left out."""
    change = ChangeSet()
    change.cluster = True
    change.networks.update(network.id for network in view.networks())
    for node in view.nodes():
        change.nodes.add(node.id)
        change.containers.update(container.id for container in view.containers_on_node(node.id))
    change.services.update(service.id for service in view.services())
    for table in view.tables:
        change.of(table).update(table.watched_keys())
    return change


def ingress_ports(ports: tuple[PortConfig, ...]) -> list[PortKey]:
    """The ports that are published on every node."""
    return [port.key for port in ports if port.publish_mode != "host" and port.published_port]


def _tunnel_keys(node: Node) -> Iterable[str]:
    tunnel = node.description.tunnel if node.description else None
    return filter(None, tunnel.lanes) if tunnel else ()


def _is_steady(task: Task) -> bool:
    return task.serves and not task.status.err


def _discard(index: dict[_K, dict[_I, _V]], key: _K, ident: _I) -> None:
    """Remove an object from an index, and the entry of its key if that becomes empty."""
    entry = index.get(key)
    if entry is None:
        return
    entry.pop(ident, None)
    if not entry:
        del index[key]
