"""The objects that the cluster stores. Immutable; changed only by :mod:`swarmlet.state.fsm`.

Each object carries ``version``: the Raft index that wrote it (``Version.Index`` of the Engine API).
"""

import enum
from typing import Final

import msgspec

from swarmlet.model.access.roles import ClientRole
from swarmlet.model.forwarding import Attachment, TaskRecord
from swarmlet.model.networks import DEFAULT_DATA_PORT, DEFAULT_SUBNET_SIZE, NetworkSpec
from swarmlet.model.pressure import MemoryUse, Supply
from swarmlet.model.since import Introduced, knows
from swarmlet.model.specs import (
    Availability,
    ClusterSpec,
    ConfigSpec,
    GenericResource,
    Labels,
    NodeSpec,
    Platform,
    PortConfig,
    Resources,
    Role,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    total_resources,
)
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant

# --- objects ------------------------------------------------------------------------------------


class StoreObject(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Base of everything in the store. Times are nanoseconds since the epoch, UTC."""

    id: str
    version: int = 0
    created_at: Instant = Instant(0)
    updated_at: Instant = Instant(0)


class TaskState(enum.IntEnum):
    """The state of a task. Observed states only grow; the numbers are swarmkit's.

    Managers move a task to ASSIGNED, its agent from there on. REMOVE and ORPHANED are never
    observed on a node: REMOVE is desired only, ORPHANED means that its node is gone for good.
    """

    NEW = 0
    PENDING = 64
    ASSIGNED = 192
    ACCEPTED = 256
    PREPARING = 320
    READY = 384
    STARTING = 448
    RUNNING = 512
    COMPLETE = 576
    SHUTDOWN = 640
    FAILED = 704
    REJECTED = 768
    REMOVE = 800
    ORPHANED = 832

    @property
    def ended(self) -> bool:
        """Whether the task will never run again."""
        return self > _RUNNING

    @property
    def api_name(self) -> str:
        return self.name.lower()


#: For the properties that are read most often: a look-up in an enum is slow in Python 3.11.
_RUNNING: Final = TaskState.RUNNING


def slot_number(slot: int, *, job: bool) -> int:
    """The number of a slot as the API shows it: a job's count from 0, all others from 1.

    In the store all count from 1, so that 0 always means a global service's slot.
    """
    return slot - 1 if job and slot else slot


class ContainerStatus(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    container_id: str = ""
    pid: int = 0
    exit_code: int | None = None
    oom_killed: bool = False


class TaskCause(enum.StrEnum):
    """Why a task is pending, takes no clients, or has failed."""

    #: The scheduler's filters have rejected every node that the task may have.
    NO_NODE = "no-node"
    #: They have rejected the node that has the task's volumes, or its main task.
    PINNED = "pinned"
    #: The task is pending for something else: a volume, an address, or tasks that it preempts.
    WAITING = "waiting"
    #: Its readiness check gives no answer in time.
    CHECK_TIMED_OUT = "check-timed-out"
    #: It has failed its health check, and runs on because its readiness is optional.
    UNHEALTHY = "unhealthy"
    #: It takes no clients for another reason, such as a check that fails or a closed port.
    UNREADY = "unready"
    #: Its process has exited with a code other than 0, and the engine tells no more.
    EXIT_CODE = "exit-code"
    #: The engine has refused to start its container, which never had a process.
    NOT_STARTED = "not-started"
    #: It has failed after a restart of its host or engine, and is restarted after its first run.
    FAILED_AFTER_BOOT = "failed-after-boot"
    #: It has failed in another way, such as by its health check or for lack of memory.
    FAILED = "failed"


class StartFindings(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """What a node noticed in a task's volumes when it started the task."""

    #: A plain container that could write to them.
    other_writer: str = ""
    #: The node's warning about sent files that it did not place, since a program had changed them.
    unapplied: str = ""


class TaskStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The last observed status of a task. ``err`` is the error message for users.

    ``halted``: the task has no process now and gets no traffic, but may resume in the same
    container: its engine went down, or the cause of its exit is not known yet. ``failed_check`` is
    the output of its health check, while that fails or if it ended the task. ``unready`` says why
    a healthy container takes no clients: it does not listen, or its readiness check fails.
    ``listens`` has the declared ports of a task that has run; None if its node does not see them.

    ``cause`` and the fields after it are the facts that the texts describe. Read them through
    :mod:`.causes`: a status of an older release has only the texts.
    """

    state: TaskState
    at: Instant
    message: str = ""
    err: str = ""
    container: ContainerStatus | None = None
    halted: bool = False
    failed_check: str = ""
    unready: str = ""
    listens: tuple[int, ...] | None = None
    cause: TaskCause | None = None
    #: For a pending task: a node was rejected because of the tasks that run there.
    lacks_room: bool = False
    #: For a pending task: the ID of the service whose budget keeps it from preempting a task.
    spared_service: str = ""
    findings: StartFindings | None = None
    #: For an ended task: somebody has stopped or removed its container through the engine.
    stopped_by_hand: bool = False
    #: It runs, but gets no clients until it opens a port at which another replica listens.
    stands_by: bool = False
    #: Its node has inspected its container, and found no anonymous volume. False if not known.
    no_anonymous_volumes: bool = False
    #: For an ended task: its last process was started after a restart of its host or engine.
    was_resumed: bool = False
    #: For a stopped task: its program was killed, since it had not ended after so many seconds.
    killed_after: int | None = None
    #: For a failed task: its node has ended it, because it was using up this supply.
    ended_for: Supply | None = None

    @property
    def other_writer(self) -> str:
        return self.findings.other_writer if self.findings else ""

    @property
    def unapplied(self) -> str:
        return self.findings.unapplied if self.findings else ""

    @property
    def reason(self) -> str:
        """The task's errors in one text, the cause first; "" if there are none."""
        return "; ".join(filter(None, (self.failed_check, self.unready, self.err)))


class EvictionReason(enum.StrEnum):
    REBALANCE = "rebalance"
    DRAIN = "drain"
    PREEMPTION = "preemption"


class EvictionState(enum.StrEnum):
    QUEUED = "queued"
    STARTED = "started"
    DONE = "done"
    CANCELLED = "cancelled"


class Eviction(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The latest decision to take a task off its node.

    ``target`` is the node for its ``successor``; "" lets the scheduler choose. ``revision`` counts
    the writes of this record, and ``at`` is the time of the last one. A drain began at ``since``,
    and ``failures`` counts its failed successors.
    """

    reason: EvictionReason
    state: EvictionState = EvictionState.QUEUED
    target: str = ""
    successor: str = ""
    message: str = ""
    revision: int = 0
    at: Instant = Instant(0)
    since: Instant = Instant(0)
    failures: int = 0

    @property
    def is_open(self) -> bool:
        """Whether the eviction is queued or in progress."""
        return self.state in {EvictionState.QUEUED, EvictionState.STARTED}


class GroupMember(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One sidecar of a main task: the room that the main task holds for it, and its health."""

    service_id: str
    name: str
    #: The sidecar's spec version while the group has no node, so that a change is a new try.
    planned_version: int = 0
    reservations: Resources
    #: The names of its local volumes, and whether its service manages them.
    volumes: tuple[str, ...] = ()
    is_managed: bool = False
    is_required: bool
    is_up: bool

    @property
    def is_missing(self) -> bool:
        """Whether the group gets no connections because of this member."""
        return self.is_required and not self.is_up


class TaskGroup(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The sidecars of a main task (:mod:`swarmlet.state.sidecars`).

    ``is_held``: the node reports the main task as running, but a member has yet to come up.
    """

    members: tuple[GroupMember, ...]
    is_held: bool = False


class Task(StoreObject, frozen=True, kw_only=True, gc=False):
    """One attempt to run one slot of a service; never reused: a restart is a new task in the slot.

    ``slot`` counts from 1 for replicated services; it is 0 for global ones, whose slot is the node.
    ``not_before`` holds a replacement at READY until then (restart delay). The addresses in
    ``attachments`` and the ``generic_resources`` are assigned together with the node, and held
    until the task ends. ``running_at`` and ``ended_at`` are when managers first received these
    states. ``late_at`` is when an update times out on the task, unless its status changes first. A
    time of 0 is unset. ``job_iteration`` is the run of its job; None outside jobs.
    ``nominated_node`` reserves room for a pending task that has preempted others. ``usage`` is the
    measured or expected usage, if its service is placed by usage. A sidecar's task has the ID of
    its ``main_task``, and that task has a ``group``. ``unready_since`` is when a task was found
    not to serve, until it does. Since ``overridden_at``, its budget does not hold it.
    ``resumed_at`` is when it last got a new process in its old container, as after a boot.
    """

    service_id: str
    service_name: str
    slot: int = 0
    node_id: str = ""
    spec: TaskSpec
    spec_version: int = 0
    ports: tuple[PortConfig, ...] = ()
    attachments: tuple[Attachment, ...] = ()
    generic_resources: tuple[GenericResource, ...] = ()
    status: TaskStatus
    desired: TaskState = TaskState.RUNNING
    not_before: Instant = Instant(0)
    running_at: Instant = Instant(0)
    ended_at: Instant = Instant(0)
    late_at: Instant = Instant(0)
    job_iteration: int | None = None
    eviction: Eviction | None = None
    nominated_node: str = ""
    usage: Resources | None = None
    main_task: str = ""
    group: TaskGroup | None = None
    unready_since: Instant = Instant(0)
    overridden_at: Instant = Instant(0)
    resumed_at: Instant = Instant(0)
    #: The host name that its slot keeps; "" if the spec or the engine chooses one.
    hostname: str = ""

    @property
    def up_since(self) -> Instant:
        """When the task's latest process was reported running; 0 if it has never run."""
        return self.resumed_at or self.running_at

    @property
    def reservations(self) -> Resources:
        """The resources that the task holds on its node. A main task holds its sidecars' too."""
        if self.group is None:
            return Resources() if self.main_task else self.spec.reservations
        return total_resources(
            [self.spec.reservations, *(member.reservations for member in self.group.members)]
        )

    @property
    def sidecar_volumes(self) -> tuple[str, ...]:
        """The names of the local volumes of the task's sidecars."""
        return tuple(n for m in self.group.members for n in m.volumes) if self.group else ()

    @property
    def has_mounts(self) -> bool:
        """Whether the task has a mount, or one of its sidecars has a local volume."""
        return bool(self.spec.container.mounts or self.sidecar_volumes)

    @property
    def missing_members(self) -> tuple[GroupMember, ...]:
        """The sidecars because of which the task gets no connections."""
        return tuple(m for m in self.group.members if m.is_missing) if self.group else ()

    @property
    def number(self) -> int:
        """The task's slot number as users see it, see :func:`slot_number`."""
        return slot_number(self.slot, job=self.job_iteration is not None)

    @property
    def name(self) -> str:
        """The name of the task and its container: ``service.slot.id``, or ``service.node.id``."""
        return f"{self.service_name}.{self.number or self.node_id}.{self.id}"

    @property
    def api_desired_state(self) -> TaskState:
        """The desired state that the API shows: COMPLETE instead of RUNNING for a job's task."""
        if self.job_iteration is None:
            return self.desired
        completed = self.status.state is TaskState.COMPLETE and self.desired < TaskState.REMOVE
        return TaskState.COMPLETE if completed or self.is_active else self.desired

    @property
    def slot_key(self) -> tuple[str, int, str]:
        """The key of the task's slot: service ID, slot number, and node ID if it is global."""
        return (self.service_id, self.slot, "" if self.slot else self.node_id)

    @property
    def container_id(self) -> str:
        """The ID of the task's container, "" while there is none."""
        return self.status.container.container_id if self.status.container else ""

    @property
    def is_active(self) -> bool:
        """Whether the task fills its slot: it has not ended and is not meant to stop."""
        return self.desired <= _RUNNING and self.status.state <= _RUNNING

    @property
    def is_placed(self) -> bool:
        """Whether the task has a node and has not ended."""
        return TaskState.ASSIGNED <= self.status.state <= _RUNNING

    @property
    def is_up(self) -> bool:
        """Whether the task runs, and its container is not halted."""
        return self.status.state is _RUNNING and not self.status.halted

    @property
    def serves(self) -> bool:
        """Whether the task takes clients: it and its sidecars are ready, and it is to stay."""
        is_ready = self.is_up and not self.status.unready and not self.missing_members
        return is_ready and self.desired <= _RUNNING

    @property
    def is_leaving(self) -> bool:
        """Whether a successor on another node is about to take the task's slot."""
        return self.eviction is not None and self.eviction.state is EvictionState.STARTED


class UpdateCause(enum.StrEnum):
    """Why an update has begun, paused or turned into a rollback."""

    #: The spec was changed or restored, and no failure has stopped the update.
    REQUESTED = "requested"
    #: A schedule restarts the service, whose version stays the same.
    SCHEDULED = "scheduled"
    TASK_FAILED = "task-failed"
    #: A step of a canary release has failed.
    STEP_FAILED = "step-failed"
    #: The service rolls back because its main service or one of its sidecars does.
    WITH_GROUP = "with-group"
    #: An earlier write began it. Its status was kept for its trial, and is not shown.
    OUTDATED = "outdated"

    @property
    def is_failure(self) -> bool:
        return self in {UpdateCause.TASK_FAILED, UpdateCause.STEP_FAILED, UpdateCause.WITH_GROUP}


class WaitCause(enum.StrEnum):
    """What an update, or the step of a release, waits for."""

    #: A new task that has no node, or does not serve.
    TASK = "task"
    #: A budget, which forbids the next stop.
    BUDGET = "budget"
    #: The main service, or another of its sidecars.
    GROUP = "group"
    #: The canaries of a step, which are starting.
    STARTING = "starting"
    #: A slot that can have a canary.
    REPLICA = "replica"
    #: A running task of the stable version.
    OLD_VERSION = "old-version"
    #: The end of the time in which a completed update can fail (:mod:`..control.outcomes.trial`).
    FIRST_MINUTE = "first-minute"


class UpdateWait(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What holds up an update. ``subject`` names it for users, after "waiting for"."""

    cause: WaitCause
    subject: str
    #: The update's message without the wait; it has this message again afterwards.
    earlier_message: str


class Release(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A canary release in progress. The service's previous spec is the stable version."""

    #: The spec version that new stable tasks get.
    stable_version: int
    #: Tasks of this spec version and later ones are canaries. The state machine sets it.
    canary_version: int = 0
    #: The present step, counted from 0, and the nanoseconds of it that are known to have passed.
    step: int = 0
    elapsed: int = 0
    #: The canaries' percentage of new connections. It rises when the canaries of a step run.
    share: int = 0
    #: What the step waits for; its time counts only while this is "".
    waiting: str = ""
    #: The latest figures of the analysis, and why it cannot pass the step.
    figures: str = ""
    inconclusive: str = ""
    #: The fact that ``waiting`` describes; see :func:`.causes.is_blocked`.
    wait_cause: WaitCause | None = None


class Fallback(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The version of a service that worked before an update (:mod:`swarmlet.control.fallback`)."""

    spec: ServiceSpec
    spec_version: int
    registry_auth: str = ""


class UpdateStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The progress of an update or a rollback. ``message`` is in Docker's words.

    ``cause`` and the fields after it are the facts that the message describes. Read them through
    :mod:`.causes`: a status of an older release has only the message.
    """

    state: UpdateState
    started_at: Instant
    completed_at: Instant = Instant(0)
    message: str = ""
    release: Release | None = None
    #: This rollback ended a release.
    aborted: bool = False
    #: This update is start-first despite the spec: it undoes a stack's start-first update.
    starts_first: bool = False
    #: Kept until the update has succeeded, and its trial is over.
    fallback: Fallback | None = None
    #: Steps of its release, counted from 1, that have passed by their time alone.
    untested_steps: tuple[int, ...] = ()
    #: For a rollback: the budget's labels in the version that it undoes.
    budget: Labels = {}
    #: This update of a sidecar, or the one that it undoes, is part of one of its main service.
    with_main: bool = False
    cause: UpdateCause | None = None
    #: The ID of the task whose failure paused the update, or rolled it back.
    failed_task: str = ""
    #: The failure in plain words. For TASK_FAILED, they follow the name of the task. For a failed
    #: canary, its ID stands in the place of that name.
    reason: str = ""
    wait: UpdateWait | None = None
    #: No new task has yet run for its whole monitor period or first minute
    #: (:mod:`..control.outcomes.proof`). An automatic rollback copies this from the failed update.
    is_unproven: bool = False
    #: Until then, an outage may be the cause of crashes (:mod:`..control.outcomes.outage_grace`).
    grace_until: Instant = Instant(0)


class JobStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The current run of a job, counted from 0, and when it began.

    ``is_stopped``: the job starts no further task, after a rollback, a failed plan or an import.
    """

    iteration: int = 0
    began_at: Instant
    is_stopped: bool = False


class ScalingStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The last change of an autoscaled service, and the autoscaler's present ``problem``.

    ``manual`` is 1 or -1 while the autoscaler must not undo a change up or down, made by hand at
    ``manual_at``. The ``busy`` tasks are removed last in a scale-down. ``data_nodes`` has, for each
    slot of a service that may sleep, the node on which it last ran with local data.
    """

    at: Instant = Instant(0)
    message: str = ""
    problem: str = ""
    manual: int = 0
    manual_at: Instant = Instant(0)
    busy: tuple[str, ...] = ()
    data_nodes: tuple[str, ...] = ()


class Service(StoreObject, frozen=True, kw_only=True, gc=True, weakref=True):
    """A service, with its spec and the status of its updates.

    ``spec_version`` is the index at which the task template last changed, or the latest update or
    rollback began; tasks of that update carry it. :mod:`swarmlet.control.task_template` decides
    whether a task is up to date. The state machine sets ``attachments`` (networks with virtual
    addresses), ``ports`` (with their published numbers) and ``job_status``. ``registry_auth`` is
    the client's ``X-Registry-Auth``, passed on to pulls; "" for none. ``written`` is the version
    that clients see: the index of the last write of the whole service. Progress in
    ``update_status`` does not change it, so that a client's write during an update causes no
    version conflict.
    """

    spec: ServiceSpec
    written: int = 0
    spec_version: int = 0
    attachments: tuple[Attachment, ...] = ()
    ports: tuple[PortConfig, ...] = ()
    previous_spec: ServiceSpec | None = None
    update_status: UpdateStatus | None = None
    job_status: JobStatus | None = None
    registry_auth: str = ""
    previous_registry_auth: str = ""
    scaling: ScalingStatus | None = None
    #: Its tasks cannot reserve the memory that a machine needs for itself. This is false for a
    #: service from before 0.7, whose tasks might else find no node after their next restart.
    spares_machines: bool = False

    def __hash__(self) -> int:
        """Hash by ID, so that a service can be a weak cache key; its labels are not hashable."""
        return hash(self.id)

    @property
    def release(self) -> Release | None:
        return self.update_status.release if self.update_status else None

    @property
    def is_updating(self) -> bool:
        """Whether an update or a rollback is in progress."""
        return self.update_status is not None and self.update_status.state.in_progress

    @property
    def is_paused(self) -> bool:
        """Whether an update or a rollback waits for a user."""
        return self.update_status is not None and self.update_status.state.paused

    @property
    def is_on_trial(self) -> bool:
        """Whether an update has completed so recently that a crash would still fail it."""
        wait = self.update_status.wait if self.update_status else None
        return wait is not None and wait.cause is WaitCause.FIRST_MINUTE

    @property
    def is_unproven(self) -> bool:
        """Whether no task of the latest update has yet run for its monitor period or minute."""
        return self.update_status is not None and self.update_status.is_unproven

    @property
    def has_open_update(self) -> bool:
        return self.is_updating or self.is_paused

    @property
    def is_stopped(self) -> bool:
        """Whether the service is a stopped job, which starts no further task."""
        return self.job_status is not None and self.job_status.is_stopped

    def is_canary(self, task: Task) -> bool:
        """Whether a task runs the new version of a release, beside the stable task of its slot."""
        release = self.release
        return release is not None and task.spec_version >= release.canary_version

    @property
    def stable(self) -> "Service":
        """The service with its stable spec, from which all tasks except canaries are created."""
        if self.release is None or self.previous_spec is None:
            return self
        return msgspec.structs.replace(
            self,
            spec=msgspec.structs.replace(self.previous_spec, mode=self.spec.mode),
            spec_version=self.release.stable_version,
            registry_auth=self.previous_registry_auth,
            update_status=None,
        )

    @property
    def fallback(self) -> "Service | None":
        """The service as it worked before its unfinished update, if that is known."""
        before = self.update_status.fallback if self.update_status else None
        if before is None or self.is_on_trial:
            return None
        return msgspec.structs.replace(
            self,
            spec=msgspec.structs.replace(before.spec, mode=self.spec.mode),
            spec_version=before.spec_version,
            registry_auth=before.registry_auth,
            update_status=None,
        )


#: Status message of a manager that is healthy, except that its state has diverged.
STATE_DIFFERS: Final = "the state of this manager differs from that of the other managers"


class NodeState(enum.StrEnum):
    """A node's liveness as managers see it. DISCONNECTED is the API's word for *suspect*."""

    UNKNOWN = "unknown"
    DOWN = "down"
    READY = "ready"
    DISCONNECTED = "disconnected"


class Plugin(msgspec.Struct, frozen=True, gc=False):
    type: str
    name: str


class Credentials(msgspec.Struct, frozen=True, gc=False):
    """Digests of a node's trusted root and of its issuing CA, in the form used in join tokens.

    ``root`` is the CA that the node trusts. ``cross`` is the cross certificate of the CA that
    certified it, unique to one rotation; "" for a cluster's first CA. A node that has left has
    neither, and never will.
    """

    root: str = ""
    cross: str = ""


#: The daemon's own entry among the engine's plugins. Nodes of 0.5 report it there.
ARCHIVE_PLUGIN: Final = Plugin(type="Secret", name="unpack")
#: The type of the entries among the plugins that are the host's IP addresses.
ADDRESS_PLUGIN: Final = "Address"


class NodeDescription(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The description that a node sends when it connects.

    ``subnets`` are those of its addresses and routes; overlay networks avoid them. ``data_addr`` is
    its address for overlay traffic, "" if that is the daemon's address. ``tunnel`` has its
    WireGuard keys; without them it cannot encrypt. ``unreached`` lists the nodes that fail its
    probes in the overlay, ``unreached_tunnels`` in the encrypted overlay. The leader sets
    ``behind_nat`` if other nodes can reach the node only through its tunnels.
    """

    hostname: str
    platform: Platform
    resources: Resources
    subnets: tuple[str, ...] = ()
    data_addr: str = ""
    tunnel: TunnelKeys | None = None
    network_version: int = 0
    unreached: tuple[str, ...] = ()
    unreached_tunnels: tuple[str, ...] = ()
    behind_nat: bool = False
    checks_readiness: bool = False
    credentials: Credentials | None = None
    engine_version: str = ""
    engine_labels: Labels = msgspec.field(default_factory=dict[str, str])
    plugins: tuple[Plugin, ...] = ()
    #: A node of an older release would start a task without its ``post_start``.
    runs_hooks: bool = False
    #: The newest log format that the node reads, which tells its release; 0 before 0.7.
    newest_format: int = 0
    #: The supplies that the node is nearly out of.
    short_of: tuple[Supply, ...] = ()
    #: The part of its memory that the machine itself needs.
    kept_memory: int = 0
    memory_use: MemoryUse | None = None

    @property
    def runtimes(self) -> list[str]:
        """The engine's runtimes, which nodes report among its plugins."""
        return [plugin.name for plugin in self.plugins if plugin.type == "Runtime"]

    @property
    def addresses(self) -> list[str]:
        """The host's IP addresses, which nodes report among their plugins.

        They show which sites point to a node, even after it has died.
        """
        return [plugin.name for plugin in self.plugins if plugin.type == ADDRESS_PLUGIN]

    @property
    def unpacks_archives(self) -> bool:
        """Whether the node can unpack an archive in a secret.

        A node of an older release would mount it as a plain file.
        """
        return ARCHIVE_PLUGIN in self.plugins


class HostShutdown(enum.StrEnum):
    """The kind of a machine's orderly shutdown. Only after a reboot does it return by itself."""

    REBOOT = "reboot"
    POWER_OFF = "power-off"


class NodeCause(enum.StrEnum):
    """Why a node is not ready, or what is wrong with a ready one."""

    JOINING = "joining"
    #: Its heartbeats are late, or have ended.
    SILENT = "silent"
    #: It has been silent from the start of a leadership. How long it was silent before is unknown:
    #: all managers may have been off.
    UNHEARD = "unheard"
    #: It is down for the leader, but its peers still reach it.
    HEARD_BY_OTHERS = "heard-by-others"
    #: It has signed off: it left the cluster, or its host shut down.
    SHUT_DOWN = "shut-down"
    #: A ready manager whose replicated state differs from that of the others.
    STATE_DIFFERS = "state-differs"
    #: A ready node; the leader has refused another machine with its identity.
    COPIED = "copied"


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A node's liveness as the leader determines it. ``addr`` is an IP address without a port.

    ``shutdown`` is set from the moment that the node announces one until it has booted. The node
    stays READY while it stops its tasks. ``cause`` is the fact that ``message`` describes. Read it
    through :mod:`.causes`: a status of an older release has only the message. ``awaited``: the node
    is down, but has not been silent for longer than a stall lasts.
    """

    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    addr: str = ""
    since: Instant = Instant(0)
    shutdown: HostShutdown | None = None
    cause: NodeCause | None = None
    awaited: bool = False


class Node(StoreObject, frozen=True, kw_only=True, gc=False):
    """A machine of the cluster.

    ``spec.role`` is the desired role; ``role`` is the current one, as in its certificate.
    ``manager_addr`` is ``host:port`` of its manager listener, "" for a worker. ``number`` counts
    nodes from 1; packets between nodes carry it (the state machine assigns it).
    """

    spec: NodeSpec
    role: Role
    number: int = 0
    description: NodeDescription | None = None
    status: NodeStatus = msgspec.field(default_factory=NodeStatus)
    manager_addr: str = ""

    def is_only_measured_since(self, old: "Node") -> bool:
        """Whether it differs from an earlier version only in its use of memory."""
        if old.description is None or self.description is None:
            return False
        use = self.description.memory_use
        if use == old.description.memory_use:
            return False
        description = msgspec.structs.replace(old.description, memory_use=use)
        return self == msgspec.structs.replace(old, description=description, version=self.version)

    @property
    def hostname(self) -> str:
        """The node's hostname, "" before it first connected."""
        return self.description.hostname if self.description else ""

    @property
    def display_name(self) -> str:
        return self.hostname or self.id

    @property
    def is_drained(self) -> bool:
        return self.spec.availability is Availability.DRAIN

    @property
    def is_awaited(self) -> bool:
        """Whether the node is down, but for so short a time that it may only have stalled."""
        return self.status.awaited

    @property
    def is_older(self) -> bool:
        """Whether the node runs a release before 0.3: without proxy, policies and sidecars."""
        return self.description is not None and not self.description.network_version

    def lacks(self, thing: Introduced) -> bool:
        """Whether the node's description shows a release without a capability or a label."""
        if self.description is None:
            return False
        match thing.since:
            case "0.1" | "0.2":
                return False  # their descriptions look alike
            case "0.3":
                return self.is_older
            case "0.4":
                return not self.description.checks_readiness
            case "0.5":
                return not self.description.unpacks_archives
            case "0.6":
                return not self.description.runs_hooks
            case _:
                return not knows(self.description.newest_format, thing)

    @property
    def behind_nat(self) -> bool:
        """Whether other nodes reach this node only through its tunnels."""
        return self.description is not None and self.description.behind_nat

    @property
    def schedulable(self) -> bool:
        is_up = self.status.state is NodeState.READY and not self.is_shutting_down
        return is_up and self.spec.availability is Availability.ACTIVE

    @property
    def is_shutting_down(self) -> bool:
        """Whether the node has announced a shutdown, and has not booted since."""
        return self.status.shutdown is not None


class RootCa(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The cluster's certificate authority: PEM texts. The key never leaves the managers.

    ``cross`` certifies this CA's key with the previous CA, for nodes that trust only that one.
    """

    cert: str
    key: str
    cross: str = ""


class JoinTokens(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The secrets that let a machine join, in full ``SWMTKN-1-…`` form."""

    worker: str
    manager: str


class Network(StoreObject, frozen=True, kw_only=True, gc=False):
    """An overlay network. The state machine assigns its addresses.

    ``pool`` is the part of ``subnet`` that tasks and services get their addresses from.
    """

    spec: NetworkSpec
    subnet: str = ""
    gateway: str = ""
    pool: str = ""


class Secret(StoreObject, frozen=True, kw_only=True, gc=False):
    """A secret: data that only the tasks of referencing services can read. It is never logged."""

    spec: SecretSpec
    data: bytes

    def __repr__(self) -> str:
        return f"Secret({self.id}, {self.spec.name}, {len(self.data)} bytes)"


class Config(StoreObject, frozen=True, kw_only=True, gc=False):
    """A config: like a :class:`Secret`, but users may read its data."""

    spec: ConfigSpec
    data: bytes

    def __repr__(self) -> str:
        return f"Config({self.id}, {self.spec.name}, {len(self.data)} bytes)"


class ContainerReport(msgspec.Struct, frozen=True, gc=False):
    id: str
    container_id: str
    name: str
    running: bool


class OneOff(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Marks a container that a client runs for a service, in its networks and under its policy.

    ``volumes`` are the managed ones that it may write. ``limits`` count against a quota.
    """

    service_id: str
    limits: Resources = Resources()
    volumes: tuple[str, ...] = ()
    #: If its container outlasts its client, its name for scripts.
    detached_as: str = ""
    #: It gets the service's connections, in place of tasks.
    takes_clients: bool = False
    #: Its client has seen its end and has not named it, so later one-offs may displace it.
    is_expendable: bool = False


class AttachedContainer(StoreObject, frozen=True, kw_only=True, gc=False):
    """A plain container in attachable networks, or a one-off, on the engine of one node.

    The state machine assigns its addresses; they stay while this object exists, running or not.
    ``hostname`` is "" where the engine chooses it, and ``container_id`` until that is known.
    """

    node_id: str
    name: str = ""
    container_id: str = ""
    hostname: str = ""
    running: bool = False
    attachments: tuple[Attachment, ...] = ()
    one_off: OneOff | None = None

    @property
    def live_one_off(self) -> OneOff | None:
        """``one_off``, unless that has ended. Nothing must wait for what is kept for its log."""
        has_ended = bool(self.container_id) and not self.running
        return None if has_ended else self.one_off


def container_record_on(attached: AttachedContainer, number: int) -> TaskRecord:
    """The forwarding record of a plain container on the node with this number."""
    if attached.one_off is not None:
        # To other nodes, older ones too, it is a task of the service.
        return TaskRecord(
            id=attached.id,
            service_id=attached.one_off.service_id,
            name=attached.name,
            node=number,
            attachments=attached.attachments,
            serving=attached.one_off.takes_clients and attached.live_one_off is not None,
            is_one_off=True,
        )
    return TaskRecord(
        id=attached.id,
        service_id="",
        name=attached.name,
        node=number,
        hostname=attached.hostname,
        attachments=attached.attachments,
        serving=attached.running,
        container_id=attached.container_id,
    )


class StoredImage(StoreObject, frozen=True, kw_only=True, gc=False):
    """A manifest or an index in the cluster's image store. Its ``id`` is ``repository@digest``.

    ``blobs`` has the size of everything that belongs to it, by digest, manifests included. Each of
    the ``holders`` has all of them on disk. ``subject`` is the digest of the image that it refers
    to, as a signature does. ``cached``: it came from a registry. ``unused_for`` is in seconds.

    A copy from a registry has the layers for the ``architectures``. If it needed a login, only the
    stacks in ``open_to`` get it. ``built_for`` has the stacks whose ``--build`` pushed the image,
    the latest last; any other push empties it.
    """

    blobs: dict[str, int]
    tags: tuple[str, ...] = ()
    platforms: tuple[Platform, ...] = ()
    holders: tuple[str, ...] = ()
    media_type: str = ""
    subject: str = ""
    cached: bool = False
    unused_for: int = 0
    architectures: tuple[str, ...] = ()
    open_to: tuple[str, ...] = ()
    built_for: tuple[str, ...] = ()

    def is_open_to(self, stack: str | None) -> bool:
        """Whether a stack may use the image; "" stands for services outside stacks."""
        return not self.open_to or stack in self.open_to

    @property
    def repository(self) -> str:
        return self.id.partition("@")[0]

    @property
    def digest(self) -> str:
        """The digest of the image's manifest."""
        return self.id.partition("@")[2]


class ImageSource(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A task's image in the store. If it is ``cached``, the engine may also pull it directly."""

    id: str
    cached: bool = False


class ApiClient(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A remote client of the API, identified by the serial number of its certificate.

    A certificate without such a record is refused, whoever signed it. ``roots`` are the digests of
    the CAs that it chains to; it becomes invalid once the cluster trusts none of them. ``role``,
    ``stacks`` and ``deploy_only`` are its rights (:class:`~swarmlet.model.access.roles.Caller`).
    """

    name: str
    serial: str
    created_at: Instant
    expires_at: Instant
    roots: tuple[str, ...]
    role: ClientRole = ClientRole.ADMIN
    stacks: tuple[str, ...] = ()
    deploy_only: bool = False
    #: The certificates that it had before renewals. They have the client's present rights.
    earlier: tuple["ApiClient", ...] = ()

    @property
    def certificates(self) -> tuple["ApiClient", ...]:
        return (*self.earlier, self)


class Cluster(StoreObject, frozen=True, kw_only=True, gc=False):
    """The one cluster object. ``address_pools`` is where subnets of new networks come from.

    All nodes trust ``root_ca``. While it is replaced, ``next_ca`` is its successor, which certifies
    nodes as soon as it has its cross certificate (docs/design/security.md). ``unlock_key`` unlocks
    managers after a restart (``SWMKEY-1-…``); "" while autolock is off.
    """

    spec: ClusterSpec
    root_ca: RootCa
    next_ca: RootCa | None = None
    tokens: JoinTokens
    address_pools: tuple[str, ...] = ()
    subnet_size: int = DEFAULT_SUBNET_SIZE
    data_port: int = DEFAULT_DATA_PORT
    unlock_key: str = ""
    api_clients: tuple[ApiClient, ...] = ()
    #: The default volume policy while no label of the spec sets one. Clusters that a release before
    #: 0.5 has created keep "none", also when they are restored from a backup.
    volume_policy: str = "none"
    #: Whether it was restored to run beside the real cluster, and must reach nothing outside. Only
    #: a restore sets this, and nothing ends it.
    is_rehearsal: bool = False

    @property
    def issuer(self) -> RootCa:
        """The CA that certifies nodes now."""
        successor = self.next_ca
        return successor if successor is not None and successor.cross else self.root_ca


# --- revisions ----------------------------------------------------------------------------------
# Who changed the spec of a service, and what it was before.


class Author(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Who requested a change, and with which client; "" for fields that are unknown or unused.

    ``user`` owns the calling process, and ``login`` is the user who logged in (before sudo).
    ``client`` is the name of a client certificate, and ``address`` the caller's address.
    ``program`` is the client's name for itself; ``node_id`` is the node whose API took the call.
    ``process`` is the caller's PID on that node, which distinguishes consecutive commands.
    ``person`` is who the client says has used it. Nothing checks that, so no right depends on it.
    """

    user: str = ""
    login: str = ""
    client: str = ""
    address: str = ""
    program: str = ""
    node_id: str = ""
    process: int = 0
    person: str = ""

    @property
    def name(self) -> str:
        """The author's name for use in a message, such as ``PERSON as ACCOUNT``."""
        account = self.client or self.login or self.user or "somebody"
        return f"{self.person} as {account}" if self.person else account


#: The author of automatic changes, such as an update that rolls itself back.
THE_CLUSTER: Final = Author()


class Revision(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A change of a service's spec.

    ``version`` is the service's version after the change. ``before`` is the spec that was replaced,
    as msgpack: b"" when there was none yet, None when it is not kept any more. ``reason`` is why a
    service went back to an earlier spec; "" for all other changes.
    """

    version: int
    at: Instant
    author: Author
    reason: str = ""
    before: bytes | None = b""
    #: The replicas that this change left, if the autoscaler has changed them since.
    replicas: int | None = None
    #: For a rollback: the facts that ``reason`` describes, kept from its :class:`UpdateStatus`.
    cause: UpdateCause | None = None
    failed_task: str = ""
    plain_reason: str = ""
    #: A client has changed the service outside a deployment. Since format 9.
    by_hand: bool = False
