"""The closed set of replicated commands, and their form in the Raft log.

A proposal is one :class:`Batch`: its commands are applied in order at one index, each with its own
outcome. Commands carry every identifier and time that they need; ``apply`` reads no clock. The
encoding is the msgpack array ``[format, time, [command, ...]]``. A manager that meets a newer
format stops, so a format is written only once all managers read it (:mod:`.formats`).
"""

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final

import msgspec

from swarmlet.errors import About, Damaged, OutOfSequence
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import EncryptionChange
from swarmlet.model.https.certificates import CertificateIssuers, HostCertificate
from swarmlet.model.lineage import Epoch
from swarmlet.model.notifications.records import NotificationReceiver, ReportedProblem, Silence
from swarmlet.model.objects import (
    AttachedContainer,
    Author,
    Cluster,
    Config,
    ContainerReport,
    Eviction,
    Network,
    Node,
    NodeDescription,
    NodeStatus,
    ScalingStatus,
    Secret,
    Service,
    StoredImage,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.origins import Origin
from swarmlet.model.outcomes import VersionOutcome
from swarmlet.model.recovery import Recovery
from swarmlet.model.return_points import DataReturn, ReturnPoint
from swarmlet.model.schedules.runs import JobRun, ScheduleCursor
from swarmlet.model.specs import Resources, Role
from swarmlet.model.stack_plans import Plan, PlanFailure, PlanPart, PlanState, TakenStep
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.web import WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats

#: The newest format of commands and snapshots that this version reads.
FORMAT: Final = formats.NEWEST


class Command(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=True):
    """Base of all replicated commands. The log stores the names of their classes and fields.

    ``expect`` is the version of the object on which the decision was made; 0 means that it must not
    exist yet. If the object has another version, the command is refused and changes nothing.
    """


class PutCluster(Command, frozen=True, kw_only=True):
    cluster: Cluster
    expect: int


class BeginEpoch(Command, frozen=True, kw_only=True):
    """Record the start of a new leader's term (:mod:`swarmlet.model.lineage`)."""

    epoch: Epoch


class PutNode(Command, frozen=True, kw_only=True):
    """Create a node, or replace it to change its spec, role or manager address.

    A new node gets no address in the subnets ``avoid``, which the hosts themselves rely on.
    """

    node: Node
    expect: int
    avoid: tuple[str, ...] = ()


formats.SINCE[PutNode] = {"avoid": formats.V0_6}


class NodeChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """New observations of one node; None leaves a field unchanged."""

    id: str
    status: NodeStatus | None = None
    description: NodeDescription | None = None
    role: Role | None = None
    manager_addr: str | None = None


class ChangeNodes(Command, frozen=True, kw_only=True):
    """Record the leader's observations of nodes. A removed node is skipped."""

    changes: tuple[NodeChange, ...]


class DeleteNode(Command, frozen=True, kw_only=True):
    """Remove a node; its tasks that have not ended become ORPHANED."""

    id: str
    expect: int


class PutService(Command, frozen=True, kw_only=True):
    """Create a service or replace its spec. Its name must be free.

    Only a change with an ``author`` enters the service's history: old logs have no authors, and all
    managers must hold the same history. ``reason``: see :class:`~swarmlet.model.objects.Revision`.
    ``deployment`` identifies the stack deployment that the write belongs to. With
    ``keeps_execution`` a job does not run again, and gets the given ``job_status``.
    A deployer's write is refused unless the stack's grants still have ``grants_version``.
    With ``is_stopped`` (format 9), a new service has no task until it is started.
    """

    service: Service
    expect: int
    author: Author | None = None
    reason: str = ""
    deployment: str = ""
    keeps_execution: bool = False
    grants_version: int | None = None
    is_stopped: bool = False


class SetUpdateStatus(Command, frozen=True, kw_only=True):
    """Record the progress of an update; refused if the service has changed meanwhile."""

    id: str
    expect: int
    update_status: UpdateStatus


class PutOutcome(Command, frozen=True, kw_only=True):
    """Store the outcome of a service's version. Since format 11.

    Refused if the service has another version by now, or the stored outcome another ``version``.
    """

    service_id: str
    outcome: VersionOutcome


class ScaleService(Command, frozen=True, kw_only=True):
    """Record a decision of the autoscaler (format 6); refused if the service has changed.

    This is not an update: it keeps the previous spec and the version that clients see, and adds no
    revision to the history.
    """

    id: str
    expect: int
    replicas: int
    status: ScalingStatus


class SetStopped(Command, frozen=True, kw_only=True):
    """Stop a service, or start it again. Since format 9.

    Like :class:`ScaleService`, this is not an update. A repetition changes nothing.
    With ``for_job`` (format 10), a stop lasts only for a job, and a start ends only such a stop.
    """

    id: str
    is_stopped: bool
    for_job: bool = False


formats.SINCE[SetStopped] = {"for_job": formats.V0_6}


class DeleteService(Command, frozen=True, kw_only=True):
    """Remove a service and mark its tasks for removal; the reaper marks them if they are many."""

    id: str
    author: Author | None = None
    deployment: str = ""


formats.SINCE[PutService] = dict.fromkeys(
    ("deployment", "keeps_execution", "grants_version"), formats.V0_3
) | {"is_stopped": formats.V0_5}
formats.SINCE[DeleteService] = {"author": formats.V0_3, "deployment": formats.V0_3}


class BeginDeployment(Command, frozen=True, kw_only=True):
    """Add a deployment to a stack's history, and end the previous one. Since format 7.

    ``expect`` is the version of the newest deployment; None accepts any.
    """

    stack: str
    deployment: Deployment
    expect: int | None = None


class SetDeploymentState(Command, frozen=True, kw_only=True):
    """Set the state of a stack's newest deployment. The failure of an atomic one is final.

    A deployment that succeeds without changes after another success is dropped from the history.
    """

    stack: str
    id: str
    state: DeploymentState
    message: str = ""
    expect: int | None = None
    failed_service: str = ""
    plain_message: str = ""


formats.SINCE[SetDeploymentState] = dict.fromkeys(("failed_service", "plain_message"), formats.V0_5)


class DeleteDeployments(Command, frozen=True, kw_only=True):
    """Delete the history of a stack. ``expect``: see :class:`BeginDeployment`."""

    stack: str
    expect: int | None = None


class PutGrants(Command, frozen=True, kw_only=True):
    """Replace the grants of a stack. Since format 7."""

    stack: str
    values: dict[str, tuple[str, ...]]
    expect: int


class PutNetwork(Command, frozen=True, kw_only=True):
    """Create a network. Its name must be free.

    Without a subnet it gets the first free one of the cluster's pools that overlaps none of
    ``avoid`` (what the hosts themselves route).
    """

    network: Network
    avoid: tuple[str, ...] = ()


class DeleteNetwork(Command, frozen=True, kw_only=True):
    """Remove a network; refused while it is in use."""

    id: str


class PutSecret(Command, frozen=True, kw_only=True):
    """Create a secret, whose name must be free, or change its labels: its data never changes."""

    secret: Secret
    expect: int


class DeleteSecret(Command, frozen=True, kw_only=True):
    """Remove a secret; refused while a service refers to it."""

    id: str


class PutConfig(Command, frozen=True, kw_only=True):
    """Create a config, or change its labels; see :class:`PutSecret`."""

    config: Config
    expect: int


class DeleteConfig(Command, frozen=True, kw_only=True):
    """Remove a config; refused while a service refers to it."""

    id: str


class NewTask(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A task to create with its service's spec. Global ones and sidecars set ``node_id``."""

    id: str
    slot: int = 0
    node_id: str = ""
    desired: TaskState = TaskState.RUNNING
    not_before: Instant = Instant(0)
    main_task: str = ""


formats.SINCE[NewTask] = {"main_task": formats.V0_3}


class CreateTasks(Command, frozen=True, kw_only=True):
    """Create tasks of one service; refused as a whole unless it has this ``spec_version``.

    The version may also be the fallback of a paused update, or the stable one of a canary release.
    """

    service_id: str
    spec_version: int
    tasks: tuple[NewTask, ...]
    #: The number of the scheduled job's run that the tasks belong to.
    run: int | None = None


formats.SINCE[CreateTasks] = {"run": formats.V0_2}


class UpdateSchedule(Command, frozen=True, kw_only=True):
    """Store a scheduled job's progress and runs; with ``cursor`` None, delete its status.

    ``expect`` is the version of its :class:`~swarmlet.model.schedules.runs.ScheduleStatus`.
    """

    service_id: str
    expect: int
    cursor: ScheduleCursor | None = None
    runs: tuple[JobRun, ...] = ()


class TaskChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A manager's decision about one task; None leaves a field unchanged.

    Desired states and statuses only advance, and a task is assigned once, so a late command does no
    harm: outdated fields are skipped.
    """

    id: str
    desired: TaskState | None = None
    node_id: str | None = None
    status: TaskStatus | None = None
    late_at: Instant | None = None
    #: For a planned stop: a budget's services, and how many members must be left (:mod:`.budgets`).
    leaves: tuple[tuple[str, ...], int] | None = None


formats.SINCE[TaskChange] = {"leaves": formats.V0_4}


class ChangeTasks(Command, frozen=True, kw_only=True):
    """Record decisions about tasks: placements, desired states, why one is pending."""

    changes: tuple[TaskChange, ...]


class TaskAnnotation(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """New placement data of one task; None leaves a field unchanged, an empty value clears it."""

    id: str
    eviction: Eviction | None = None
    nominated_node: str | None = None
    usage: Resources | None = None
    is_overridden: bool = False


formats.SINCE[TaskAnnotation] = {"is_overridden": formats.V0_4}


class AnnotateTasks(Command, frozen=True, kw_only=True):
    """Record evictions, nominations and usage. Since format 6.

    An eviction is skipped unless it has the revision of the stored one. Its message becomes an
    event. The leader corrects late values of the other fields.
    """

    annotations: tuple[TaskAnnotation, ...]


class TaskReport(msgspec.Struct, frozen=True, gc=False):
    id: str
    status: TaskStatus


class ReportTasks(Command, frozen=True, kw_only=True):
    """Record task statuses from one node; a report about another node's task is skipped."""

    node_id: str
    reports: tuple[TaskReport, ...]


class DeleteTasks(Command, frozen=True, kw_only=True):
    """Delete tasks that have ended or whose node is gone."""

    ids: tuple[str, ...]


class AttachContainer(Command, frozen=True, kw_only=True):
    """Attach a plain container to attachable networks, in addition to its current ones.

    An attachment may request an address. A repeated command changes nothing. A late one records a
    container that its node no longer has; the node detects that, and detaches the container.
    """

    container: AttachedContainer


class DetachContainers(Command, frozen=True, kw_only=True):
    """Detach containers of a node from one network, or from all if ``network_id`` is "".

    A container without any network is deleted; a container of another node is skipped.
    """

    node_id: str
    ids: tuple[str, ...]
    network_id: str = ""


class ReportContainers(Command, frozen=True, kw_only=True):
    """Record the states of a node's attached containers; those of other nodes are skipped.

    The node corrects a late report: it compares its containers with the records that it receives.
    """

    node_id: str
    reports: tuple[ContainerReport, ...]


class PutImage(Command, frozen=True, kw_only=True):
    """Add an image, or add tags and nodes that store it. The last push of a tag wins.

    An image cached from a registry never takes a tag from a pushed one.
    """

    image: StoredImage


class ImageChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A change of one image. It is skipped if ``expect`` is set and is not the image's version."""

    id: str
    expect: int | None = None
    add_holders: tuple[str, ...] = ()
    remove_holders: tuple[str, ...] = ()
    remove_tag: str = ""
    unused_for: int | None = None


class ChangeImages(Command, frozen=True, kw_only=True):
    """Record changes of images. An image that is gone is skipped."""

    changes: tuple[ImageChange, ...]


class DeleteImages(Command, frozen=True, kw_only=True):
    """Delete images, except those that were pushed or deployed after the index ``decided_at``."""

    ids: tuple[str, ...]
    decided_at: int


class ReplaceVolumeGroups(Command, frozen=True, kw_only=True):
    """Replace the volume groups in ``expect`` (versions by identifier) with ``groups``.

    No other group may contain their volumes. Services that use the volumes get the ``event``.
    """

    expect: dict[str, int]
    groups: tuple[VolumeGroup, ...]
    event: str = ""
    warning: bool = False


class NoteVolumeData(Command, frozen=True, kw_only=True):
    """Record which nodes have data of a volume, and which have none any more. Since format 9.

    A late one does no harm: a task that runs there meanwhile is recorded again when it ends.
    """

    name: str
    found_on: tuple[str, ...] = ()
    gone_from: tuple[str, ...] = ()


class PutCertificate(Command, frozen=True, kw_only=True):
    """Store or delete (None) the certificate of a host name. The services get the ``event``."""

    host: str
    certificate: HostCertificate | None
    expect: int
    service_ids: tuple[str, ...] = ()
    event: str = ""
    warning: bool = False


class PutCertificateIssuers(Command, frozen=True, kw_only=True):
    issuers: CertificateIssuers
    expect: int


class AddReceiver(Command, frozen=True, kw_only=True):
    """Add a receiver of notifications, and queue the open problems for it."""

    receiver: NotificationReceiver


class DeleteReceiver(Command, frozen=True, kw_only=True):
    """Remove a receiver with its waiting messages; with the last one, all reported problems."""

    name: str


class PutSilence(Command, frozen=True, kw_only=True):
    """Begin, change or end a silence, and remove all silences that have ended."""

    silence: Silence


class ReportProblems(Command, frozen=True, kw_only=True):
    """Store the ``reported`` records and queue one message about them; delete the ``forgotten``.

    Each record has the version on which the decision was made, so no message is queued twice.
    """

    reported: tuple[ReportedProblem, ...] = ()
    #: Records that are stored without a message.
    updated: tuple[ReportedProblem, ...] = ()
    forgotten: tuple[ReportedProblem, ...] = ()


class RecordDelivery(Command, frozen=True, kw_only=True):
    """Store the result of a request to a receiver. Its number ``delivered`` only grows."""

    name: str
    expect: int
    delivered: int = 0
    error: str = ""


class PutWebSession(Command, frozen=True, kw_only=True):
    """Store a new link, or replace an unused link by its session. Since format 7.

    It is refused if the session's client has changed. It also deletes expired sessions.
    """

    id: str
    session: WebSession


class DeleteWebSessions(Command, frozen=True, kw_only=True):
    """End those of the sessions that exist. Since format 7."""

    ids: tuple[str, ...]


class SetClusterBackups(Command, frozen=True, kw_only=True):
    """Turn the cluster's backups on with these settings, or off with None. Since format 9."""

    settings: ClusterBackups | None


class RequestClusterBackup(Command, frozen=True, kw_only=True):
    """Ask the leader for a backup of the state. Requests are numbered. Since format 9."""

    number: int


class NoteClusterBackup(Command, frozen=True, kw_only=True):
    """Record a backup of the state, if its repository is still in use. Since format 9."""

    repository_id: str
    progress: BackupProgress


class PutRecovery(Command, frozen=True, kw_only=True):
    """Write the record of a recovery, if its ``version`` is the stored one. Since format 9."""

    recovery: Recovery


class NoteBackupPassword(Command, frozen=True, kw_only=True):
    """Record whether anybody has seen the password of the cluster's backups.

    It applies only if the backups still go to ``place``. Since format 10.
    """

    place: str
    is_unseen: bool


class RequestVolumeBackups(Command, frozen=True, kw_only=True):
    """Mark a backup as due for each volume that has a backup repository.

    Since format 10. A late or repeated one only causes another backup.
    """


class PutEncryptionChange(Command, frozen=True, kw_only=True):
    """Store a change of encryption, and set the cluster's stage to that of the change.

    It applies only if the stored change and stage are the expected ones. Since format 10.
    """

    change: EncryptionChange
    expect: EncryptionChange | None
    expect_stage: Encryption


class NoteExpiredBackups(Command, frozen=True, kw_only=True):
    """Remove these expired backups from the records of all volume groups.

    Since format 10. A late or repeated command names only backups that nobody needs.
    """

    repository: str
    ids: tuple[str, ...]


class PutRepositoryCheck(Command, frozen=True, kw_only=True):
    """Store the record of a repository's checks, if its ``version`` is the stored one.

    A backup becomes due for the volume groups in ``heals``, since it may mend the damage. Since
    format 10.
    """

    check: RepositoryCheck
    heals: tuple[str, ...] = ()


class JoinLine(Command, frozen=True, kw_only=True):
    """Add a plan, still without steps, to the end of its stack's queue.

    A plan that is known already is left as it is. Since format 10.
    """

    stack: str
    plan: Plan


class BeginPlan(Command, frozen=True, kw_only=True):
    """Let a plan run, with its ``deployment`` as a new version of the stack. Since format 10.

    It is refused if a plan comes first that is not among the ``replaced``, or if the newest
    deployment or the versions of the services are not the given ones. A repetition changes nothing.
    """

    stack: str
    plan: Plan
    deployment: Deployment | None = None
    after_deployment: str = ""
    service_origins: dict[str, Origin] = {}
    seen: dict[str, int] | None = None
    replaced: tuple[str, ...] = ()
    #: Its steps and origins are in so many parts of the waiting plan. Since format 11.
    part_count: int = 0


formats.SINCE[BeginPlan] = {"part_count": formats.V0_7}


class AddPlanPart(Command, frozen=True, kw_only=True):
    """Store a part of a waiting plan, in place of those from ``position`` on. Since format 11.

    It is refused unless the parts before it are there.
    """

    stack: str
    id: str
    position: int
    part: PlanPart


ServiceWrite = PutService | SetStopped | DeleteService


class TakeSteps(Command, frozen=True, kw_only=True):
    """Record further steps of a running plan, if it has taken ``expect`` so far.

    Since format 10. Their writes are part of the command, so no change of leader repeats one, which
    would run a job twice. A write that is refused for good fails the plan.
    """

    stack: str
    id: str
    expect: int
    taken: tuple[TakenStep, ...]
    writes: tuple[ServiceWrite, ...] = ()


Leftover = DeleteDeployments | DeleteSecret | DeleteConfig | DeleteNetwork


class CleanUp(Command, frozen=True, kw_only=True):
    """Remove one leftover of a stack and record the progress, if this removal plan still runs.

    A command without a leftover only proves that the plan runs. A repeated command finds nothing to
    remove. Since format 10.
    """

    stack: str
    id: str
    leftover: Leftover | None = None
    cleaned: str = ""
    begun_volume: str = ""
    #: With this, it only notes the generation of the plan's first leader.
    generation: int | None = None


class PutRehearsal(Command, frozen=True, kw_only=True):
    """Store a rehearsal, if the stored one has its ``version``. Since format 11.

    A new one is refused while the name of its copy is in use.
    """

    rehearsal: Rehearsal


class PutReturnPoint(Command, frozen=True, kw_only=True):
    """Store a point, if the stored one has its ``version``. Since format 11.

    A dropped one without nodes is deleted.
    """

    point: ReturnPoint


class AdvanceReturn(Command, frozen=True, kw_only=True):
    """Record the next phase of a running rollback's data, together with its volumes' records.

    Since format 11. As one command, it lets either all volumes be replaced, or none. ``expect`` is
    the version of the rollback.
    """

    stack: str
    id: str
    expect: int
    data: DataReturn
    groups: ReplaceVolumeGroups | None = None


class EndPlan(Command, frozen=True, kw_only=True):
    """End a plan that has the state ``expect``; without a failure, it succeeds. Since format 10.

    Its version in the history gets ``version_state``, or with None stays as it is.
    """

    stack: str
    id: str
    expect: PlanState = PlanState.RUNNING
    failure: PlanFailure | None = None
    version_state: DeploymentState | None = None
    unsettled: tuple[str, ...] = ()
    is_unproven: bool = False
    unused_files: tuple[DeleteSecret | DeleteConfig, ...] = ()


if TYPE_CHECKING:
    AnyCommand = Command
else:  # decoding needs the union of all commands above
    AnyCommand = reduce(or_, Command.__subclasses__())


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One proposal. ``at`` is the proposer's wall clock, and the timestamp of written objects."""

    format: int
    at: Instant
    commands: tuple[AnyCommand, ...]


class Refusal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a command changed nothing. ``code`` is that of a type in :mod:`swarmlet.errors`.

    A refusal that names other services or containers says so in ``about`` (since format 9): they
    may belong to a stack that the client must not see.
    """

    code: str
    message: str
    about: About | None = None


#: The result of one command: None if it was applied.
Outcome = Refusal | None

#: The refusal of a command that was decided on an outdated state.
STALE: Final = Refusal(OutOfSequence.code, OutOfSequence().message)

_batch_decoder: Final = msgspec.msgpack.Decoder(Batch)
_outcome_decoder: Final = msgspec.msgpack.Decoder(tuple[Outcome, ...])
_encoder: Final = msgspec.msgpack.Encoder()


def encode(commands: tuple[AnyCommand, ...], timestamp: Instant, level: int = FORMAT) -> bytes:
    """Encode a proposal for the log, in the format that the cluster writes."""
    if level < FORMAT:
        commands = formats.downgrade(commands, level)
    return _encoder.encode(Batch(level, timestamp, commands))


def decode(data: bytes) -> Batch:
    """Decode a proposal. Raises Damaged for one that this version cannot read."""
    try:
        batch = _batch_decoder.decode(data)
    except msgspec.DecodeError as exc:
        raise Damaged(
            f"a replicated command cannot be read: {exc}",
            advice="run the swarmlet version that the other managers run",
        ) from exc
    if batch.format > FORMAT:
        raise Damaged(
            f"a replicated command has format {batch.format}, this version reads up to {FORMAT}",
            advice="upgrade this manager to the version that the others run",
        )
    return batch


def encode_outcomes(outcomes: list[Outcome]) -> bytes:
    """Encode the outcomes of commands.

    A refusal without ``about`` is written with two elements, as in the formats before 9.
    """
    return _encoder.encode(
        [(o.code, o.message) if o is not None and o.about is None else o for o in outcomes]
    )


def decode_outcomes(data: bytes) -> tuple[Outcome, ...]:
    return _outcome_decoder.decode(data)
