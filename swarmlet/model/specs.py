"""The specs of services, nodes and the cluster, in the Engine API's format.

Every struct holds only what the user sent: the default of each field is the API's zero value ("" /
0 / None / empty), so that a spec is returned as it came in. :mod:`swarmlet.model.defaults` defines
what a zero value means. Durations are nanoseconds, memory is bytes, CPU is billionths of a core
(``NanoCPUs``). Source: Engine API v1.41 to v1.55, ``ServiceSpec`` and below.
"""

import enum
from collections.abc import Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from swarmlet.model import host_access, runtimes
from swarmlet.model.naming import STACK_LABEL, docker_name


class Spec(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename=docker_name, gc=False
):
    """Base of all specs: immutable, with Docker's field names, encoded without zero values."""


def _visible_labels() -> dict[str, str]:
    """A default for labels that is always encoded: the API shows ``Labels: {}`` on objects."""
    return {}


Labels = dict[str, str]


# --- container ----------------------------------------------------------------------------------


class HealthConfig(Spec, frozen=True):
    """A health check. ``test[0]`` is NONE, CMD or CMD-SHELL; an empty ``test`` uses the image's."""

    test: tuple[str, ...] = ()
    interval: int = 0
    timeout: int = 0
    retries: int = 0
    start_period: int = 0
    start_interval: int = 0


class BindOptions(Spec, frozen=True):
    propagation: Literal["", "private", "rprivate", "shared", "rshared", "slave", "rslave"] = ""
    non_recursive: bool = False
    create_mountpoint: bool = False
    read_only_non_recursive: bool = False
    read_only_force_recursive: bool = False


class Driver(Spec, frozen=True):
    name: str = ""
    options: dict[str, str] = msgspec.field(default_factory=dict)


class VolumeOptions(Spec, frozen=True):
    no_copy: bool = False
    labels: Labels = msgspec.field(default_factory=dict)
    driver_config: Driver | None = None
    subpath: str = ""


class TmpfsOptions(Spec, frozen=True):
    """Options of a tmpfs mount. ``mode`` is an integer of permission bits."""

    size_bytes: int = 0
    mode: int = 0
    options: tuple[tuple[str, ...], ...] = ()


class Mount(Spec, frozen=True):
    type: Literal["", "bind", "volume", "tmpfs", "npipe", "cluster", "image"] = ""
    source: str = ""
    target: str = ""
    read_only: bool = False
    consistency: str = ""
    bind_options: BindOptions | None = None
    volume_options: VolumeOptions | None = None
    tmpfs_options: TmpfsOptions | None = None


class Ulimit(Spec, frozen=True):
    """One resource limit of setrlimit(2)."""

    name: str = ""
    soft: int = 0
    hard: int = 0


class DnsConfig(Spec, frozen=True):
    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


class FileTarget(Spec, frozen=True):
    """Where a secret or config appears in a container. ``mode`` is permission bits."""

    name: str = ""
    uid: str = ""
    gid: str = ""
    mode: int = 0


class SecretReference(Spec, frozen=True):
    file: FileTarget | None = None
    secret_id: str = ""
    secret_name: str = ""


class ConfigReference(Spec, frozen=True):
    file: FileTarget | None = None
    runtime: dict[str, str] | None = None
    config_id: str = ""
    config_name: str = ""


class SecretSpec(Spec, frozen=True):
    """The spec of a secret, without its data."""

    name: str = ""
    labels: Labels = msgspec.field(default_factory=_visible_labels)
    driver: Driver | None = None
    templating: Driver | None = None


class ConfigSpec(Spec, frozen=True):
    """The spec of a config, without its data."""

    name: str = ""
    labels: Labels = msgspec.field(default_factory=_visible_labels)
    templating: Driver | None = None


class CredentialSpec(Spec, frozen=True):
    """A Windows credential spec, which validation refuses."""

    config: str = ""
    file: str = ""
    registry: str = ""


class SelinuxContext(Spec, frozen=True):
    disable: bool = False
    user: str = ""
    role: str = ""
    type: str = ""
    level: str = ""


class Seccomp(Spec, frozen=True):
    """Seccomp profile of a container; ``profile`` is base64."""

    mode: str = ""
    profile: str = ""


class AppArmor(Spec, frozen=True):
    mode: str = ""


class Privileges(Spec, frozen=True):
    credential_spec: CredentialSpec | None = None
    selinux_context: SelinuxContext | None = msgspec.field(default=None, name="SELinuxContext")
    seccomp: Seccomp | None = None
    app_armor: AppArmor | None = None
    no_new_privileges: bool = False


class ContainerSpec(Spec, frozen=True):
    """A task's container. ``command`` replaces the entry point, ``args`` the command."""

    image: str = ""
    labels: Labels = msgspec.field(default_factory=dict)
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    hostname: str = ""
    env: tuple[str, ...] = ()
    dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    privileges: Privileges | None = None
    tty: bool = False
    open_stdin: bool = False
    read_only: bool = False
    mounts: tuple[Mount, ...] = ()
    stop_signal: str = ""
    stop_grace_period: int | None = None
    healthcheck: HealthConfig | None = None
    hosts: tuple[str, ...] = ()
    dns_config: DnsConfig | None = None
    secrets: tuple[SecretReference, ...] = ()
    configs: tuple[ConfigReference, ...] = ()
    isolation: str = ""
    init: bool | None = None
    sysctls: dict[str, str] = msgspec.field(default_factory=dict)
    capability_add: tuple[str, ...] = ()
    capability_drop: tuple[str, ...] = ()
    ulimits: tuple[Ulimit, ...] = ()
    oom_score_adj: int = 0

    @property
    def has_health_check(self) -> bool:
        """Whether the spec has a health check. One that comes from the image does not count."""
        return self.healthcheck is not None and self.healthcheck.test[:1] not in ((), ("NONE",))

    @property
    def runtime(self) -> str:
        """The runtime's name, or "" for the default; even a malformed one from an older manager."""
        return self.labels.get(runtimes.RUNTIME.name, "")

    @property
    def runtime_labels(self) -> Labels:
        """The labels that give another container the same runtime."""
        return {runtimes.RUNTIME.name: self.runtime} if self.runtime else {}


# --- task template ------------------------------------------------------------------------------


class NamedResource(Spec, frozen=True):
    """One nameable generic resource, such as one GPU."""

    kind: str = ""
    value: str = ""


class DiscreteResource(Spec, frozen=True):
    kind: str = ""
    value: int = 0


class GenericResource(Spec, frozen=True):
    named_resource_spec: NamedResource | None = None
    discrete_resource_spec: DiscreteResource | None = None


class Resources(Spec, frozen=True):
    """Amounts of a node's resources; 0 means no reservation, or no limit."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    pids: int = 0
    generic_resources: tuple[GenericResource, ...] = ()


def total_resources(amounts: Sequence[Resources]) -> Resources:
    return Resources(
        nano_cpus=sum(amount.nano_cpus for amount in amounts),
        memory_bytes=sum(amount.memory_bytes for amount in amounts),
        generic_resources=tuple(r for amount in amounts for r in amount.generic_resources),
    )


class ResourceRequirements(Spec, frozen=True):
    """A task's limits, which the engine enforces, and reservations, which the scheduler uses.

    ``swap_bytes`` is in addition to the memory limit; -1 is unlimited. A ``memory_swappiness`` of
    -1 is the host's value.
    """

    limits: Resources | None = None
    reservations: Resources | None = None
    swap_bytes: int | None = None
    memory_swappiness: int | None = None


class RestartPolicy(Spec, frozen=True):
    """When a task that ended is replaced. See :mod:`swarmlet.control.restart`."""

    condition: Literal["", "none", "on-failure", "any"] = ""
    delay: int | None = None
    max_attempts: int = 0
    window: int | None = None


class SpreadOver(Spec, frozen=True):
    """Spread over the values of one label: ``node.labels.zone`` or ``engine.labels.x``."""

    spread_descriptor: str = ""


class PlacementPreference(Spec, frozen=True):
    spread: SpreadOver | None = None


class Platform(Spec, frozen=True):
    """An operating system on an architecture; "" matches any."""

    architecture: str = ""
    os: str = ""


class Placement(Spec, frozen=True):
    constraints: tuple[str, ...] = ()
    preferences: tuple[PlacementPreference, ...] = ()
    max_replicas: int = 0
    platforms: tuple[Platform, ...] = ()


class NetworkAttachment(Spec, frozen=True):
    target: str = ""
    aliases: tuple[str, ...] = ()
    driver_opts: dict[str, str] = msgspec.field(default_factory=dict)


class TaskSpec(Spec, frozen=True):
    """The template of a service's tasks: when it changes, tasks are replaced."""

    container_spec: ContainerSpec | None = None
    plugin_spec: dict[str, object] | None = None
    network_attachment_spec: dict[str, object] | None = None
    resources: ResourceRequirements | None = None
    restart_policy: RestartPolicy | None = None
    placement: Placement | None = None
    networks: tuple[NetworkAttachment, ...] = ()
    log_driver: Driver | None = None
    force_update: int = 0
    runtime: str = ""

    @property
    def container(self) -> ContainerSpec:
        return self.container_spec or ContainerSpec()

    @property
    def reservations(self) -> Resources:
        return (self.resources and self.resources.reservations) or Resources()

    @property
    def limits(self) -> Resources:
        return (self.resources and self.resources.limits) or Resources()

    @property
    def effective_placement(self) -> Placement:
        return self.placement or Placement()


# --- service ------------------------------------------------------------------------------------


class Replicated(Spec, frozen=True):
    """Service mode: a number of tasks on any nodes. None means one."""

    replicas: int | None = None


class Global(Spec, frozen=True):
    """Service mode: one task on each eligible node."""


class ReplicatedJob(Spec, frozen=True):
    """Service mode: a number of tasks that run to completion."""

    max_concurrent: int | None = None
    total_completions: int | None = None


class GlobalJob(Spec, frozen=True):
    """Service mode: one task on each eligible node, run to completion."""


class ServiceMode(Spec, frozen=True):
    """The mode of a service. At most one field is set; none means one replica."""

    replicated: Replicated | None = None
    global_: Global | None = None
    replicated_job: ReplicatedJob | None = None
    global_job: GlobalJob | None = None


class UpdateConfig(Spec, frozen=True):
    parallelism: int = 0
    delay: int = 0
    failure_action: Literal["", "continue", "pause", "rollback"] = ""
    monitor: int = 0
    max_failure_ratio: float = 0.0
    order: Literal["", "stop-first", "start-first"] = ""


class PortConfig(Spec, frozen=True):
    """A published port. In mode ``host`` it is bound only on the nodes that run a task."""

    name: str = ""
    protocol: Literal["", "tcp", "udp", "sctp"] = ""
    target_port: int = 0
    published_port: int = 0
    publish_mode: Literal["", "ingress", "host"] = ""

    @property
    def key(self) -> tuple[str, int]:
        """The protocol and the published number."""
        return self.protocol or "tcp", self.published_port

    @property
    def target_key(self) -> tuple[str, int]:
        """The protocol and the number in the container."""
        return self.protocol or "tcp", self.target_port

    @property
    def is_automatic(self) -> bool:
        """Whether the cluster chooses the published number."""
        return not self.published_port and self.publish_mode != "host"


class EndpointSpec(Spec, frozen=True):
    mode: Literal["", "vip", "dnsrr"] = ""
    ports: tuple[PortConfig, ...] = ()


class ServiceSpec(Spec, frozen=True):
    name: str = ""
    labels: Labels = msgspec.field(default_factory=_visible_labels)
    task_template: TaskSpec = msgspec.field(default_factory=TaskSpec)
    mode: ServiceMode = msgspec.field(default_factory=ServiceMode)
    update_config: UpdateConfig | None = None
    rollback_config: UpdateConfig | None = None
    networks: tuple[NetworkAttachment, ...] = ()
    endpoint_spec: EndpointSpec | None = None

    @property
    def effective_networks(self) -> tuple[NetworkAttachment, ...]:
        """The tasks' networks: those of the task template, or else those of the service spec."""
        return self.task_template.networks or self.networks

    @property
    def template(self) -> TaskSpec:
        """The task template, with the service's networks and host access labels merged in."""
        template = self.task_template
        if self.effective_networks != template.networks:
            template = replace(template, networks=self.effective_networks)
        access_labels = host_access.select_labels(self.labels)
        if access_labels:
            labelled = replace(template.container, labels=access_labels | template.container.labels)
            template = replace(template, container_spec=labelled)
        return template

    @property
    def image(self) -> str:
        return self.task_template.container.image

    @property
    def is_global(self) -> bool:
        return self.mode.global_ is not None or self.mode.global_job is not None

    @property
    def is_job(self) -> bool:
        return self.mode.replicated_job is not None or self.mode.global_job is not None

    @property
    def replicas(self) -> int:
        """The desired number of tasks of a replicated service; 0 for other modes."""
        if self.is_global or self.is_job:
            return 0
        replicated = self.mode.replicated
        count = None if replicated is None else replicated.replicas
        return 1 if count is None else count

    def with_replicas(self, replicas: int) -> "ServiceSpec":
        mode = ServiceMode(replicated=Replicated(replicas=replicas))
        return msgspec.structs.replace(self, mode=mode)

    @property
    def ports(self) -> tuple[PortConfig, ...]:
        return self.endpoint_spec.ports if self.endpoint_spec else ()

    @property
    def has_host_ports(self) -> bool:
        return any(port.publish_mode == "host" for port in self.ports)

    @property
    def is_dnsrr(self) -> bool:
        return self.endpoint_spec is not None and self.endpoint_spec.mode == "dnsrr"

    @property
    def is_in_host_network(self) -> bool:
        return any(network.target == "host" for network in self.effective_networks)


# --- node and cluster ---------------------------------------------------------------------------


class Role(enum.StrEnum):
    WORKER = "worker"
    MANAGER = "manager"


class Availability(enum.StrEnum):
    """Whether a node accepts tasks (active), no new tasks (pause), or no tasks (drain)."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class NodeSpec(Spec, frozen=True, kw_only=True):
    """The spec of a node. Role and availability are required: they have no zero value."""

    name: str = ""
    labels: Labels = msgspec.field(default_factory=_visible_labels)
    role: Role
    availability: Availability


class OrchestrationConfig(Spec, frozen=True):
    """How many ended tasks are kept for each slot."""

    task_history_retention_limit: int | None = None


class RaftConfig(Spec, frozen=True):
    """Docker's Raft settings, stored only for clients: swarmlet sizes its own log."""

    snapshot_interval: int = 0
    keep_old_snapshots: int | None = None
    log_entries_for_slow_followers: int = 0
    election_tick: int = 0
    heartbeat_tick: int = 0


class DispatcherConfig(Spec, frozen=True):
    """The interval of the agents' heartbeats."""

    heartbeat_period: int = 0


class CaConfig(Spec, frozen=True):
    node_cert_expiry: int = 0
    external_cas: tuple[dict[str, object], ...] = msgspec.field(default=(), name="ExternalCAs")
    signing_ca_cert: str = msgspec.field(default="", name="SigningCACert")
    signing_ca_key: str = msgspec.field(default="", name="SigningCAKey")
    force_rotate: int = 0


class EncryptionConfig(Spec, frozen=True):
    """Whether managers need a key from an operator to start."""

    auto_lock_managers: bool = False


class TaskDefaults(Spec, frozen=True):
    log_driver: Driver | None = None


class ClusterSpec(Spec, frozen=True):
    """The cluster's settings. swarmlet's own settings are the labels ``swarmlet.…``."""

    name: str = ""
    labels: Labels = msgspec.field(default_factory=_visible_labels)
    orchestration: OrchestrationConfig | None = None
    raft: RaftConfig | None = None
    dispatcher: DispatcherConfig | None = None
    ca_config: CaConfig | None = None
    encryption_config: EncryptionConfig | None = None
    task_defaults: TaskDefaults | None = None


_decoder: Final = msgspec.msgpack.Decoder(ServiceSpec)


def decode_spec(encoded: bytes) -> ServiceSpec | None:
    """Decode a spec that a history or a plan holds; None if it is empty."""
    return _decoder.decode(encoded) if encoded else None


def is_same_program(old: TaskSpec, new: TaskSpec) -> bool:
    """Whether the specs of two tasks differ by nothing but forced restarts."""
    return replace(old, force_update=new.force_update) == new


def program_of(spec: ServiceSpec | None) -> object:
    """A spec's task settings and ports, to compare. Scaling and restarts do not change them."""
    return (replace(spec.template, force_update=0), spec.ports) if spec else None


def stack_of(spec: ServiceSpec | None) -> str:
    """The name of a service's stack; "" if it belongs to none."""
    return spec.labels.get(STACK_LABEL, "") if spec else ""
