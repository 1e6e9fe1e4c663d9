"""The closed set of replicated commands, and their form in the Raft log.

A proposal is one :class:`Batch`: every command in it is applied in order, each with an outcome of
its own, at one index. Commands carry every identifier and time they need; ``apply`` reads no clock.
The form is a msgpack array ``[FORMAT, time, [command, ...]]``; each command is tagged by name.
A member that meets a newer format stops instead of guessing. So none is written before all members
read it (:mod:`.formats`, docs/checklists/replicated-command.md).
"""

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final

import msgspec

from swarmlet.errors import Damaged, OutOfSequence
from swarmlet.model.deployments import Deployment, DeploymentState
from swarmlet.model.job_runs import JobRun, ScheduleCursor
from swarmlet.model.lineage import Epoch
from swarmlet.model.objects import (
    AttachedContainer,
    Author,
    Cluster,
    Config,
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
from swarmlet.model.specs import Resources, Role
from swarmlet.model.volumes import VolumeGroup
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats

#: The newest format of commands and snapshots that this version reads.
FORMAT: Final = formats.V0_3


class Command(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=True):
    """Base of all replicated commands.

    ``expect`` is the version of the object that the decision was made on: 0 means that it must not
    exist yet. A command whose object has moved on is refused and changes nothing.
    """


class PutCluster(Command, frozen=True, kw_only=True):
    """Create or replace the cluster object."""

    cluster: Cluster
    expect: int


class BeginEpoch(Command, frozen=True, kw_only=True):
    """Name a leadership (:mod:`swarmlet.model.lineage`). Only its own leader proposes it."""

    epoch: Epoch


class PutNode(Command, frozen=True, kw_only=True):
    """Create a node or replace what operators decide about it (spec, role, manager address)."""

    node: Node
    expect: int


class NodeChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """What was learned of one node; None leaves a field as it is."""

    id: str
    status: NodeStatus | None = None
    description: NodeDescription | None = None
    role: Role | None = None
    manager_addr: str | None = None


class ChangeNodes(Command, frozen=True, kw_only=True):
    """Record what the leader observed of nodes. A node that is gone is skipped."""

    changes: tuple[NodeChange, ...]


class DeleteNode(Command, frozen=True, kw_only=True):
    """Forget a node; its tasks are ORPHANED."""

    id: str
    expect: int


class PutService(Command, frozen=True, kw_only=True):
    """Create a service or replace its spec. Its name must be free.

    With an author the change is remembered. A log from before authors were named leaves no trace:
    a manager that began from a later snapshot would not have it. ``reason``: see
    :class:`~swarmlet.model.objects.Revision`. ``deployment`` identifies the deployment of its stack
    that the write belongs to. With ``keeps_execution`` a job does not run again, and has the
    ``job_status`` that is given.
    """

    service: Service
    expect: int
    author: Author | None = None
    reason: str = ""
    deployment: str = ""
    keeps_execution: bool = False


class SetUpdateStatus(Command, frozen=True, kw_only=True):
    """Record where an update stands; refused when the service changed meanwhile."""

    id: str
    expect: int
    update_status: UpdateStatus


class ScaleService(Command, frozen=True, kw_only=True):
    """Record a decision of the autoscaler (format 6); refused when the service changed meanwhile.

    It is no update: the previous spec and the version that clients see stay, and it is no revision.
    """

    id: str
    expect: int
    replicas: int
    status: ScalingStatus


class DeleteService(Command, frozen=True, kw_only=True):
    """Remove a service; its tasks are asked to go, by the reaper if they are many."""

    id: str
    author: Author | None = None
    deployment: str = ""


formats.SINCE[PutService] = {"deployment": formats.V0_3, "keeps_execution": formats.V0_3}
formats.SINCE[DeleteService] = {"author": formats.V0_3, "deployment": formats.V0_3}


class BeginDeployment(Command, frozen=True, kw_only=True):
    """Add a version to the history of a stack, and end the one before it. Since format 7.

    ``expect`` is the version of the newest deployment; None accepts any.
    """

    stack: str
    deployment: Deployment
    expect: int | None = None


class SetDeploymentState(Command, frozen=True, kw_only=True):
    """Record how far the newest deployment of a stack is. The failure of an atomic one is final.

    A success that changed nothing after another success leaves the history.
    """

    stack: str
    id: str
    state: DeploymentState
    message: str = ""
    expect: int | None = None


class DeleteDeployments(Command, frozen=True, kw_only=True):
    """Forget the history of a stack. ``expect``: see :class:`BeginDeployment`."""

    stack: str
    expect: int | None = None


class PutNetwork(Command, frozen=True, kw_only=True):
    """Create a network. Its name must be free.

    Without a subnet it gets the first free one of the cluster's pools that overlaps none of
    ``avoid`` (what the hosts themselves route).
    """

    network: Network
    avoid: tuple[str, ...] = ()


class DeleteNetwork(Command, frozen=True, kw_only=True):
    """Remove a network that nobody uses."""

    id: str


class PutSecret(Command, frozen=True, kw_only=True):
    """Create a secret, whose name must be free, or change its labels: its data never changes."""

    secret: Secret
    expect: int


class DeleteSecret(Command, frozen=True, kw_only=True):
    """Remove a secret that no service names."""

    id: str


class PutConfig(Command, frozen=True, kw_only=True):
    """Create a config, or change its labels; see :class:`PutSecret`."""

    config: Config
    expect: int


class DeleteConfig(Command, frozen=True, kw_only=True):
    """Remove a config that no service names."""

    id: str


class NewTask(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A task to create. Its spec is the service's, so not sent; ``node_id`` for global ones."""

    id: str
    slot: int = 0
    node_id: str = ""
    desired: TaskState = TaskState.RUNNING
    not_before: Instant = Instant(0)


class CreateTasks(Command, frozen=True, kw_only=True):
    """Create tasks of one service; refused as a whole when its template is not ``spec_version``.

    During a release, that may also be the stable version.
    """

    service_id: str
    spec_version: int
    tasks: tuple[NewTask, ...]
    #: The run of a scheduled job that they belong to.
    run: int | None = None


formats.SINCE[CreateTasks] = {"run": formats.V0_2}  # that module cannot import this one


class UpdateSchedule(Command, frozen=True, kw_only=True):
    """Set the cursor of a scheduled job, and add or replace runs. Without a cursor, forget all.

    ``expect`` is the version of its :class:`~swarmlet.model.job_runs.ScheduleStatus`.
    """

    service_id: str
    expect: int
    cursor: ScheduleCursor | None = None
    runs: tuple[JobRun, ...] = ()


class TaskChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """What a manager decides about one task; None leaves a field as it is.

    Desired states and statuses only grow, and a task is assigned once, so a late command does no
    harm: what no longer fits is skipped.
    """

    id: str
    desired: TaskState | None = None
    node_id: str | None = None
    status: TaskStatus | None = None
    late_at: Instant | None = None


class ChangeTasks(Command, frozen=True, kw_only=True):
    """Record decisions about tasks: placements, desired states, why one is pending."""

    changes: tuple[TaskChange, ...]


class TaskAnnotation(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """What placement notes on one task; None leaves a field as it is, an empty value clears it."""

    id: str
    eviction: Eviction | None = None
    nominated_node: str | None = None
    usage: Resources | None = None


class AnnotateTasks(Command, frozen=True, kw_only=True):
    """Record evictions, nominations and usage. Since format 6.

    An eviction is skipped unless it has the revision of the stored one. Its message becomes an
    event. The leader corrects late values of the other fields.
    """

    annotations: tuple[TaskAnnotation, ...]


class TaskReport(msgspec.Struct, frozen=True, gc=False):
    """What an agent observed of one task."""

    id: str
    status: TaskStatus


class ReportTasks(Command, frozen=True, kw_only=True):
    """Statuses from one node; a report about a task of another node is skipped."""

    node_id: str
    reports: tuple[TaskReport, ...]


class DeleteTasks(Command, frozen=True, kw_only=True):
    """Forget tasks that ended or whose node is gone."""

    ids: tuple[str, ...]


class AttachContainer(Command, frozen=True, kw_only=True):
    """Give a plain container places in attachable networks, beside those that it has.

    An attachment may name its address. A command that is repeated changes nothing; one that comes
    too late leaves a container that its node does not have: nodes look for those, and detach them.
    """

    container: AttachedContainer


class DetachContainers(Command, frozen=True, kw_only=True):
    """Take containers of a node out of one network, or of all ("").

    One that is left without a network is forgotten; one of another node is skipped.
    """

    node_id: str
    ids: tuple[str, ...]
    network_id: str = ""


class ContainerReport(msgspec.Struct, frozen=True, gc=False):
    """What a node's engine shows of an attached container."""

    id: str
    container_id: str
    name: str
    running: bool


class ReportContainers(Command, frozen=True, kw_only=True):
    """Observations from one node; one about a container of another node is skipped.

    A late one is put right by the node, which compares what it said with what it is told.
    """

    node_id: str
    reports: tuple[ContainerReport, ...]


class PutImage(Command, frozen=True, kw_only=True):
    """Add an image, or add tags and holders to it. The last push of a tag wins.

    A cached image takes no tag from one that was pushed.
    """

    image: StoredImage


class ImageChange(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A change of one image. It is skipped if ``expect`` is given and the image has moved on."""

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
    """Forget images, except those that were pushed or deployed after the index ``decided_at``."""

    ids: tuple[str, ...]
    decided_at: int


class ReplaceVolumeGroups(Command, frozen=True, kw_only=True):
    """Replace the groups in ``expect`` (versions by identifier); other names must be free.

    The services that use the volumes get the ``event``.
    """

    expect: dict[str, int]
    groups: tuple[VolumeGroup, ...]
    event: str = ""
    warning: bool = False


if TYPE_CHECKING:
    AnyCommand = Command
else:  # decoding needs the union of all commands above
    AnyCommand = reduce(or_, Command.__subclasses__())


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One proposal. ``at`` is the proposer's wall clock: the time that written objects carry."""

    format: int
    at: Instant
    commands: tuple[AnyCommand, ...]


class Refusal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a command changed nothing. ``code`` is that of a type in :mod:`swarmlet.errors`."""

    code: str
    message: str


#: One outcome a command, in order: None for done.
Outcome = Refusal | None

#: The refusal of a command that was decided on an outdated state.
STALE: Final = Refusal(OutOfSequence.code, OutOfSequence().message)

_batch_decoder: Final = msgspec.msgpack.Decoder(Batch)
_outcome_decoder: Final = msgspec.msgpack.Decoder(tuple[Outcome, ...])
_encoder: Final = msgspec.msgpack.Encoder()


def encode(commands: tuple[AnyCommand, ...], timestamp: Instant, level: int = FORMAT) -> bytes:
    """Encode a proposal for the log, in the format that the cluster writes."""
    if level < FORMAT and formats.SINCE:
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
    """Encode what became of each command of a batch."""
    return _encoder.encode(outcomes)


def decode_outcomes(data: bytes) -> tuple[Outcome, ...]:
    """Decode :func:`encode_outcomes`."""
    return _outcome_decoder.decode(data)
