"""A simulated cluster on one store: commands go straight to the state machine, agents obey."""

from collections.abc import Callable, Iterable
from ipaddress import IPv4Network
from itertools import count, islice
from typing import Literal, TypeVar

from msgspec.structs import replace
from swarmlet.control import enforcer, orchestrator, reaper, scheduler
from swarmlet.control.decision import Decision
from swarmlet.control.fallback import with_fallback
from swarmlet.control.health import Steps
from swarmlet.control.migrator import Migrator
from swarmlet.control.nodeset import NodeSet
from swarmlet.control.updater import with_new_spec, with_previous_spec
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.model.objects import (
    Cluster,
    Config,
    JoinTokens,
    Network,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    RootCa,
    Secret,
    Service,
    Task,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.specs import (
    Availability,
    ClusterSpec,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    DiscreteResource,
    EndpointSpec,
    FileTarget,
    GenericResource,
    Global,
    GlobalJob,
    NamedResource,
    NetworkAttachment,
    NodeSpec,
    OrchestrationConfig,
    Placement,
    Platform,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    Role,
    SecretReference,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import fsm
from swarmlet.state.commands import (
    FORMAT,
    AnyCommand,
    ChangeNodes,
    NodeChange,
    Outcome,
    PutCluster,
    PutConfig,
    PutNetwork,
    PutNode,
    PutSecret,
    PutService,
    ReportTasks,
    TaskReport,
    decode,
    encode,
)
from swarmlet.state.store import Store

LINUX = Platform(architecture="x86_64", os="linux")
START = Instant(1_700_000_000 * SECOND)


T = TypeVar("T")


def result_of(steps: Steps[T]) -> T:
    """Run all steps of a computation."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: T = stop.value
        return result


def a_node(
    node_id: str,
    *,
    state: NodeState = NodeState.READY,
    availability: Availability = Availability.ACTIVE,
    role: Role = Role.WORKER,
    labels: dict[str, str] | None = None,
    cpus: int = 8,
    addr: str = "10.0.0.1",
    platform: Platform = LINUX,
    generic: tuple[GenericResource, ...] = (),
) -> Node:
    return Node(
        id=node_id,
        spec=NodeSpec(role=role, availability=availability, labels=labels or {}),
        role=role,
        status=NodeStatus(state=state, addr=addr),
        description=NodeDescription(
            hostname=f"host-{node_id}",
            platform=platform,
            resources=Resources(
                nano_cpus=cpus * SECOND, memory_bytes=cpus << 30, generic_resources=generic
            ),
        ),
    )


def named(kind: str, *names: str) -> tuple[GenericResource, ...]:
    """Named generic resources, one for each name."""
    return tuple(
        GenericResource(named_resource_spec=NamedResource(kind=kind, value=name)) for name in names
    )


def counted(kind: str, count: int) -> tuple[GenericResource, ...]:
    """A discrete generic resource with this count."""
    discrete = DiscreteResource(kind=kind, value=count)
    return (GenericResource(discrete_resource_spec=discrete),)


def a_network(
    name: str = "net", *, subnet: str = "", ip_range: str = "", attachable: bool = False
) -> Network:
    """A network; its identifier is its name with ``id-`` before it."""
    ipam = Ipam(config=(IpamConfig(subnet=subnet, ip_range=ip_range),)) if subnet else None
    spec = NetworkSpec(name=name, ipam=ipam, ingress=name == "ingress", attachable=attachable)
    return Network(id=f"id-{name}", spec=spec)


def a_secret(name: str = "key", *, data: bytes = b"s3cret") -> Secret:
    """A secret; its identifier is its name with ``id-`` before it."""
    return Secret(id=f"id-{name}", spec=SecretSpec(name=name), data=data)


def a_config(name: str = "conf", *, data: bytes = b"x = 1") -> Config:
    """A config; its identifier is its name with ``id-`` before it."""
    return Config(id=f"id-{name}", spec=ConfigSpec(name=name), data=data)


def a_file(name: str, *, mode: int = 0o444) -> FileTarget:
    """The default file target of a secret or config."""
    return FileTarget(name=name, uid="0", gid="0", mode=mode)


def a_service(
    service_id: str = "web",
    *,
    replicas: int | None = 3,
    image: str = "app:1",
    restart: RestartPolicy | None = None,
    placement: Placement | None = None,
    cpus: float = 0,
    memory: int = 0,
    ports: tuple[PortConfig, ...] = (),
    labels: dict[str, str] | None = None,
    networks: tuple[str, ...] = (),
    endpoint: Literal["", "vip", "dnsrr"] = "",
    update: UpdateConfig | None = None,
    rollback: UpdateConfig | None = None,
    secrets: tuple[str, ...] = (),
    configs: tuple[str, ...] = (),
    generic: tuple[GenericResource, ...] = (),
) -> Service:
    """A service; ``replicas`` None makes it global. Secrets and configs are given by name."""
    mode = ServiceMode(replicated=Replicated(replicas=replicas))
    if replicas is None:
        mode = ServiceMode(global_=Global())
    reserved = Resources(
        nano_cpus=int(cpus * SECOND), memory_bytes=memory, generic_resources=generic
    )
    template = TaskSpec(
        container_spec=ContainerSpec(
            image=image,
            secrets=tuple(
                SecretReference(secret_id=f"id-{name}", secret_name=name, file=a_file(name))
                for name in secrets
            ),
            configs=tuple(
                ConfigReference(config_id=f"id-{name}", config_name=name, file=a_file(name))
                for name in configs
            ),
        ),
        restart_policy=restart,
        placement=placement,
        resources=ResourceRequirements(reservations=reserved)
        if cpus or memory or generic
        else None,
        networks=tuple(NetworkAttachment(target=target) for target in networks),
    )
    return Service(
        id=service_id,
        spec=ServiceSpec(
            name=f"name-{service_id}",
            mode=mode,
            task_template=template,
            labels=labels or {},
            endpoint_spec=EndpointSpec(mode=endpoint, ports=ports) if ports or endpoint else None,
            update_config=update,
            rollback_config=rollback,
        ),
    )


def a_job(
    service_id: str = "web",
    *,
    total: int | None = 3,
    at_a_time: int = 2,
    image: str = "app:1",
    restart: RestartPolicy | None = None,
    placement: Placement | None = None,
    labels: dict[str, str] | None = None,
) -> Service:
    """A job; ``total`` None makes it global."""
    service = a_service(
        service_id, image=image, restart=restart, placement=placement, labels=labels
    )
    mode = ServiceMode(global_job=GlobalJob())
    if total is not None:
        job = ReplicatedJob(max_concurrent=at_a_time, total_completions=total)
        mode = ServiceMode(replicated_job=job)
    return replace(service, spec=replace(service.spec, mode=mode))


class World:
    """A store, a clock, and the leader's loops and the agents, which tests run step by step."""

    def __init__(self) -> None:
        self.store = Store()
        self.store.format = self.store.effective_format = FORMAT  # all managers run this version
        self.now = START
        self.steady_since = Instant(0)
        # The state that tasks of an image reach, if it is not RUNNING.
        self.fates: dict[str, TaskState] = {}
        self._ids = count()

    def new_id(self) -> str:
        return f"task{next(self._ids):021}"

    def do(self, *commands: AnyCommand) -> list[Outcome]:
        """Commit commands, through their encoded form."""
        batch = decode(encode(commands, self.now))
        return fsm.apply(self.store, batch, self.store.index + 1)

    def ok(self, *commands: AnyCommand) -> None:
        assert self.do(*commands) == [None] * len(commands)

    def ok_in_format(self, level: int, *commands: AnyCommand) -> None:
        """Commit commands as a leader does that writes this format."""
        batch = decode(encode(commands, self.now, level))
        assert not any(fsm.apply(self.store, batch, self.store.index + 1))

    def nodes(self, *nodes: Node) -> None:
        self.ok(*(PutNode(node=node, expect=self._version(node.id)) for node in nodes))

    def _version(self, node_id: str) -> int:
        node = self.store.node(node_id)
        return node.version if node else 0

    def service(self, service: Service, *, updating: bool = False) -> None:
        """Create or update a service."""
        old = self.store.service(service.id)
        status = UpdateStatus(state=UpdateState.UPDATING, started_at=self.now) if updating else None
        new = Service(id=service.id, spec=service.spec, update_status=status)
        self.ok(PutService(service=new, expect=old.version if old else 0))

    def history_limit(self, number: int) -> None:
        """Set the number of ended tasks that are kept for each slot."""
        old = self.store.cluster
        kept = OrchestrationConfig(task_history_retention_limit=number)
        cluster = Cluster(
            id="c",
            spec=ClusterSpec(orchestration=kept),
            root_ca=RootCa(cert="", key=""),
            tokens=JoinTokens(worker="", manager=""),
        )
        self.ok(PutCluster(cluster=cluster, expect=old.version if old else 0))

    def networks(self, *networks: Network, avoid: tuple[str, ...] = ()) -> None:
        """Create networks."""
        self.ok(*(PutNetwork(network=network, avoid=avoid) for network in networks))

    def secrets(self, *secrets: Secret) -> None:
        """Create secrets."""
        self.ok(*(PutSecret(secret=secret, expect=0) for secret in secrets))

    def configs(self, *configs: Config) -> None:
        """Create configs."""
        self.ok(*(PutConfig(config=config, expect=0) for config in configs))

    def update(self, service: Service) -> None:
        """Update a service as the API does."""
        old = self.found(service.id)
        new = with_new_spec(old, service.spec, self.store, self.now)
        self.ok(PutService(service=new, expect=old.version))

    def roll_back(self, service_id: str = "web") -> None:
        """Go back to the previous spec as the API does."""
        old = self.found(service_id)
        new = with_fallback(self.store, old, with_previous_spec(old, self.now), self.now)
        self.ok(PutService(service=new, expect=old.version))

    def found(self, service_id: str = "web") -> Service:
        service = self.store.service(service_id)
        assert service is not None
        return service

    def node_state(self, node_id: str, state: NodeState) -> None:
        status = NodeStatus(state=state, addr="10.0.0.1", since=self.now)
        self.ok(ChangeNodes(changes=(NodeChange(id=node_id, status=status),)))

    def report(self, task_id: str, state: TaskState, **details) -> None:
        task = self.task(task_id)
        status = TaskStatus(state=state, at=self.now, **details)
        self.ok(ReportTasks(node_id=task.node_id, reports=(TaskReport(task_id, status),)))

    def task(self, task_id: str) -> Task:
        task = self.store.task(task_id)
        assert task is not None
        return task

    # the leader's loops, each deciding on everything

    def orchestrate(self) -> Decision:
        services = [service.id for service in self.store.services()]
        return from_scratch(self.new_id).decide(self.store, services, self.now, self.steady_since)

    def schedule(self) -> Decision:
        return scheduler.decide(self.store, self.now)

    def migrate(self) -> Decision:
        wakeups = []
        for service in filter(None, map(self.store.service, self.store.open_evictions())):
            nodes = NodeSet.from_view(self.store)
            migrator = Migrator(self.store, service, nodes, self.now, self.new_id)
            migrator.decide()
            if migrator.commands():
                return Decision(migrator.commands())
            wakeups.append(migrator.wake_at)
        return Decision(wake_at=min(filter(None, wakeups), default=None))

    def enforce(self) -> Decision:
        return enforcer.decide(self.store, self._node_ids(), self.now, self.steady_since)

    def reap(self) -> Decision:
        slots = {task.slot_key for task in self.store.tasks()}
        return reaper.decide(self.store, slots, self.now)

    def _node_ids(self) -> set[str]:
        known = {node.id for node in self.store.nodes()}
        return known | {task.node_id for task in self.store.tasks() if task.node_id}

    def deciders(self) -> tuple[Callable[[], Decision], ...]:
        return (self.enforce, self.orchestrate, self.schedule, self.migrate, self.reap)

    def settle(self) -> None:
        """Run all loops until none has anything to do; agents do nothing meanwhile."""
        for _ in range(100):
            commands = [command for decide in self.deciders() for command in self._step(decide)]
            if not commands:
                return
        raise AssertionError("the loops never come to rest")

    def _step(self, decide: Callable[[], Decision]) -> Iterable[AnyCommand]:
        commands = decide().commands
        if commands:
            self.do(*commands)
        return commands

    # agents

    def obey(self) -> None:
        """Advance every task on a ready node towards its desired state, as its agent would."""
        for task in list(self.store.tasks()):
            node = self.store.node(task.node_id)
            living = node is not None and node.status.state is NodeState.READY
            if not living or task.status.state.ended or task.status.state < TaskState.ASSIGNED:
                continue
            goal = self.goal(task)
            is_reported = task.group and task.group.is_held and goal is TaskState.RUNNING
            if task.status.state < goal and not is_reported:
                self.report(task.id, goal)

    def prepare(self) -> None:
        """Let the nodes prepare the next successors, and the leader stop the tasks they replace."""
        self.settle()
        for task in list(self.store.tasks()):
            if task.desired is TaskState.READY and task.status.state is TaskState.ASSIGNED:
                self.report(task.id, TaskState.READY)
        self.settle()

    def goal(self, task: Task) -> TaskState:
        """The state to which a task's agent brings it next."""
        fate = self.fate(task)
        if task.desired > TaskState.RUNNING:
            return TaskState.SHUTDOWN
        if task.desired is TaskState.READY and fate is not TaskState.REJECTED:
            return min(fate, TaskState.READY)
        return fate

    def fate(self, task: Task) -> TaskState:
        """The state that a task reaches once it is started."""
        return self.fates.get(task.spec.container.image, TaskState.RUNNING)

    def run(self, *, rounds: int = 60) -> None:
        """Run loops and agents until nothing changes."""
        for _ in range(rounds):
            before = self.store.index
            self.settle()
            self.obey()
            if self.store.index == before:
                return
        raise AssertionError("the cluster never comes to rest")

    def finish(self, service_id: str = "web", *, rounds: int = 300) -> UpdateStatus:
        """Run loops, agents and time until a service's update ends; return its final status."""
        for _ in range(rounds):
            status = self.found(service_id).update_status
            assert status is not None
            if not status.state.in_progress:
                self.settle()
                return status
            before = self.store.index
            self.settle()
            self.obey()
            if self.store.index == before:
                self.wait()
        raise AssertionError("the update never ends")

    def wait(self) -> None:
        """Advance the clock to the next deadline of a loop."""
        due = min((at for decide in self.deciders() if (at := decide().wake_at)), default=None)
        assert due is not None, "nothing will ever happen again"
        assert due > self.now
        self.now = due

    def pass_time(self, seconds: float) -> None:
        self.now = Instant(self.now + int(seconds * SECOND))

    def jump(self, seconds: float) -> None:
        """Make the leader's clock jump, as after a clock change or a new leader."""
        self.pass_time(seconds)
        self.steady_since = self.now

    def wanted(self, service_id: str = "web") -> list[Task]:
        return sorted(self.store.active_tasks(service_id), key=lambda task: task.slot_key)

    def running(self, service_id: str = "web") -> list[Task]:
        tasks = self.store.tasks_of_service(service_id)
        return [task for task in tasks if task.status.state is TaskState.RUNNING]


def from_scratch(new_id):
    """An orchestrator that has seen no change yet, and decides everything in one step."""
    return orchestrator.Orchestrator(new_id, 1 << 31)


def address_owners(store, network_id):
    """The ID of the service, task or container for each used address of a network."""
    count = store.allocated_addresses(network_id)
    hosts = map(str, IPv4Network(store.network(network_id).subnet)) if count else ()
    used = ((host, owner) for host in hosts if (owner := store.address_owner(network_id, host)))
    owners = dict(islice(used, count))
    assert len(owners) == count
    return owners
