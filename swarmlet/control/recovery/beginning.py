"""Builds the commands that start a recovery from a saved state, and that add its nodes."""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from swarmlet.control.volumes import architectures
from swarmlet.control.volumes.operations import write
from swarmlet.errors import FailedPrecondition
from swarmlet.model import encryption
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.naming import FORMER_LABELS
from swarmlet.model.networks import find_overlap
from swarmlet.model.objects import Service
from swarmlet.model.reboots import PROGRESS
from swarmlet.model.recovery import LostNode, Recovery
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.records import VolumeGroup, repository_key
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import (
    AnyCommand,
    PutCluster,
    PutNode,
    PutRecovery,
    SetClusterBackups,
    SetStopped,
)
from swarmlet.state.plans import running_plan
from swarmlet.state.stopping import held_for_job, is_held
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import has_completed


def begin(view: StoreView, new: Recovery, backups: ClusterBackups | None) -> list[AnyCommand]:
    """The commands that start a recovery, before the first node is added.

    They must go into one log entry with the time ``new.began_at``. ``backups`` are the cluster's
    backup settings from now on.
    """
    commands: list[AnyCommand] = []
    # Else all tasks would start on the first machine, and before their data and images are back.
    held = [service for service in view.services() if _must_hold(view, service)]
    for service in held:
        commands.append(SetStopped(id=service.id, is_stopped=False))  # for a new time of the stop
        commands.append(SetStopped(id=service.id, is_stopped=True))
    commands += (write(_at_rest(view, group, backups)) for group in view.volumes.ordered())
    if backups is not None:
        commands.append(SetClusterBackups(settings=backups))
    version = view.recovery.version if view.recovery else 0
    commands.append(PutRecovery(recovery=replace(new, version=version, nodes=_lost_nodes(view))))
    # A second stop takes these out of the recovery's hands. They would change the restored data
    # under the old version of the services that their deployment had not reached.
    migrations = (service for service in held if _is_job_of_half_deployment(view, service))
    return [*commands, *(SetStopped(id=job.id, is_stopped=True) for job in migrations)]


def _is_job_of_half_deployment(view: StoreView, service: Service) -> bool:
    if not is_unscheduled_job(service.spec):
        return False
    stack = stack_of(service.spec)
    plan = running_plan(view, stack)
    has_unwritten = plan is not None and any(step.writes for step in plan.pending())
    return has_unwritten or bool(held_for_job(view, stack))


def _must_hold(view: StoreView, service: Service) -> bool:
    if is_sidecar(service.spec):
        return False  # it stops and starts with its main service
    if service.id in view.stopped:
        # What a user has stopped stays so. What an earlier recovery has left, this one takes over.
        # So it does with what a plan has stopped for a job, since that plan does not go on.
        return is_held(view, service) or service.id in view.held_for_jobs
    if is_unscheduled_job(service.spec):
        return not has_completed(view, service)  # else it will not run again, and needs nothing
    return True


def _at_rest(view: StoreView, group: VolumeGroup, backups: ClusterBackups | None) -> VolumeGroup:
    """A volume group without its pending operations and failures from the lost cluster.

    These would fail on the lost nodes, and raise alarms.
    """
    records = group.backups
    if backups and view.cluster_backups:
        # A copy of the bucket has the same backups. They would count as those of another volume.
        former = repository_key(view.cluster_backups.volumes_repository)
        records = tuple(
            replace(record, repository=backups.volumes_repository)
            if repository_key(record.repository) == former
            else record
            for record in records
        )
    return replace(
        group,
        requested=None,
        operation=None,
        background=None,
        found=(),
        results=tuple(result for result in group.results if not result.failures),
        # An overdue backup would begin before the service has run, and let older ones expire.
        scheduled_at=Instant(0),
        owed_since=0,
        backups=records,
        architecture=architectures.of_data(view, group),  # the state of an older release lacks it
    )


def _lost_nodes(view: StoreView) -> tuple[LostNode, ...]:
    lost = {
        node.id: LostNode(id=node.id, hostname=node.hostname, labels=node.spec.labels)
        for node in view.nodes()
    }
    # A volume may have lost its node before the backup, also in an earlier recovery.
    earlier = {node.id: node for node in view.recovery.nodes} if view.recovery else {}
    for group in view.volumes.ordered():
        if group.primary and group.primary not in lost:
            lost[group.primary] = earlier.get(group.primary, LostNode(id=group.primary))
    return tuple(sorted(lost.values(), key=lambda node: (node.hostname, node.id)))


def encrypt(view: StoreView) -> PutCluster:
    """Turn encryption on at once. Without nodes, no traffic needs the stages in between."""
    cluster = view.cluster
    assert cluster is not None
    labels = cluster.spec.labels | {encryption.LABEL.name: encryption.Encryption.ON.text}
    spec = replace(cluster.spec, labels=labels)
    return PutCluster(cluster=replace(cluster, spec=spec), expect=cluster.version)


def require_free_subnets(view: StoreView, used: Collection[str]) -> None:
    """Refuse machines with addresses in the cluster's networks, which would cut them off."""
    for network in sorted(view.networks(), key=lambda network: network.spec.name):
        if overlap := find_overlap(network.subnet, list(used)):
            taken = ", ".join(sorted(other.subnet for other in view.networks()))
            raise FailedPrecondition(
                f"the machines have addresses in {overlap}, which overlaps the subnet "
                f"{network.subnet} of the cluster's network {network.spec.name}",
                advice=f"put the machines into a network that overlaps none of these: {taken}",
            )


def inherit_labels(view: StoreView) -> Iterator[PutNode]:
    """Give a node the labels and the ID of the lost node with its host name, for constraints.

    Other nodes get none: a label may stand for hardware, or for trust.
    """
    assert view.recovery is not None
    by_name = {lost.hostname: lost for lost in view.recovery.nodes if lost.hostname}
    former_id = FORMER_LABELS["node.id"]
    for node in view.nodes():
        lost = by_name.get(node.hostname)
        if lost is None or lost.id in node.spec.labels.get(former_id, "").split(","):
            continue  # a label that a user has removed since must not come back
        labels = lost.labels | node.spec.labels
        labels[former_id] = ",".join(filter(None, (labels.get(former_id), lost.id)))
        labels.pop(PROGRESS.name, None)  # the new machine is in no reboot
        spec = replace(node.spec, labels=labels)
        yield PutNode(node=replace(node, spec=spec), expect=node.version)
