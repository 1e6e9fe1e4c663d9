"""Which services use a group of volumes, their settings, and which nodes suit them."""

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from swarmlet.control import exclusions
from swarmlet.control.access.confinement import bars
from swarmlet.control.exclusions import Exclusion
from swarmlet.control.filters import TaskRequirements, explain, is_eligible
from swarmlet.control.nodeset import host_ports, load_of
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.volumes import architectures, left_data, own_places
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.objects import Node, NodeState, Service, Task
from swarmlet.model.specs import Mount, Resources, Role, ServiceSpec
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupSpec,
    OperationKind,
    VolumeGroup,
    repository_key,
    slot_volumes,
)
from swarmlet.model.volumes.retention import Retention
from swarmlet.state.lookup import find_secret
from swarmlet.state.sidecars import group_spec, main_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import default_keepers, follows, group_labels, tasks_of

#: This many nodes are tried in search of one where the tasks could start from a copy at once.
_COPY_TRIALS: Final = 16


def is_lost(view: StoreView, node_id: str) -> bool:
    """Whether a node is down or was removed."""
    return view.node(node_id) is None or node_id in view.down_nodes()


def is_ready(view: StoreView, node_id: str) -> bool:
    """Whether a node's state is READY, whatever its availability."""
    node = view.node(node_id)
    return node is not None and node.status.state is NodeState.READY


def has_referee(view: StoreView, primary: str, receiver: str) -> bool:
    """Whether the managers keep their majority if a database's node, or that of its copy, is lost.

    Otherwise nobody could end the wait for a lost copy, so the database's node must do that.
    """
    pair = {primary, receiver}
    return all(has_majority_without(view, lost, live=pair) for lost in pair)


def has_majority_without(view: StoreView, node_id: str, live: Collection[str] = ()) -> bool:
    """Whether the managers could decide after a node's loss. ``live`` nodes count as up."""
    managers = {node.id for node in view.nodes() if node.role is Role.MANAGER}
    down = view.down_nodes() - set(live)
    return 2 * len(managers - down - {node_id}) > len(managers)


def drained_since(view: StoreView, group: VolumeGroup) -> int:
    """If the volumes' primary node is drained, the Raft index of its last edit; otherwise 0."""
    node = view.node(group.primary)
    return max(view.last_edit_index(group.primary), 1) if node and node.is_drained else 0


def current_owners(view: StoreView, group: VolumeGroup) -> tuple[tuple[str, int], ...]:
    """The (service ID, slot) pairs that manage a volume group, even those without tasks now."""
    slots = [*group.owners, *((t.service_id, t.number) for t in tasks_of(view, *group.names))]
    owners: dict[str, int] = {}
    keepers = {service.id for name in group.names for service in default_keepers(view, name)}
    for service_id, number in slots:
        service = None if service_id in owners else view.service(service_id)
        if service and (main_of(view, service) or service).spec.name in group.apart:
            continue  # its constraints would keep the volumes of the others from moving
        if service and (labels.is_managed(service.spec) or service_id in keepers):
            names = slot_volumes(service.spec.task_template, service_id, service.spec.name, number)
            if set(names) & set(group.names):
                owners[service_id] = number
    return tuple(sorted(owners.items()))


def services_of(view: StoreView, group: VolumeGroup) -> list[Service]:
    """The services that manage a volume group, or whose tasks mount its volumes now."""
    users = {task.service_id for task in tasks_of(view, *group.names) if task.is_active}
    return list(filter(None, map(view.service, sorted(users.union(dict(group.owners))))))


def other_users(
    view: StoreView, names: Collection[str], node_id: str
) -> Iterator[tuple[Task, Mount]]:
    """A node's tasks that mount these volumes without following them, each with such a mount."""
    for task in view.tasks_on_node(node_id):
        if task.has_mounts and task.is_active:
            for mount in filter(labels.is_local_volume, task.spec.container.mounts):
                if mount.source in names and not (task.slot and follows(view, task, mount.source)):
                    yield task, mount


def has_other_data(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether a node has its own data under a group's names, which rules out an automatic move."""
    if any(not mount.read_only for _, mount in other_users(view, group.names, node_id)):
        return True  # its writer would block the install, after the tasks have stopped for it
    # Data that was left behind may be the better one. A user has yet to choose.
    found = filter(None, (left_data.find(view, name) for name in group.names))
    return any(node_id in left.left_on for left in found)


def service_exclusions(view: StoreView, group: VolumeGroup, node: Node) -> list[Exclusion]:
    """Why the services of a volume group may not run on a node, however empty it is."""
    services = services_of(view, group)
    found = (each for service in services for each in exclusions.of_service(view, service, node))
    return list(dict.fromkeys(found))


def task_exclusions(view: StoreView, group: VolumeGroup, node: Node) -> list[Exclusion]:
    """Why a node takes no task of a volume group now, even if a user brings the data there."""
    return [*exclusions.of_node(node), *service_exclusions(view, group, node)]


def all_exclusions(view: StoreView, group: VolumeGroup, node: Node) -> list[Exclusion]:
    """Why the cluster does not take a volume group to a node by itself."""
    found = task_exclusions(view, group, node)
    if foreign := architectures.exclusion(view, group, services_of(view, group), node):
        found.append(foreign)
    return found


def nearest_miss(view: StoreView, group: VolumeGroup, taken: Collection[str]) -> str:
    """The end of a sentence about a lack of nodes: what excludes the node that lacks the least."""
    others = (node for node in view.nodes() if node.id not in taken)
    misses = [(all_exclusions(view, group, node), node.display_name) for node in others]
    misses = [(found, name) for found, name in misses if found]
    if not misses:
        return ""
    found, name = min(misses, key=lambda miss: (len(miss[0]), miss[1]))
    return f"; {exclusions.describe(name, found)}"


def can_receive(view: StoreView, group: VolumeGroup, node: Node) -> bool:
    """Whether the primary can send a node its data: not if both are behind NAT."""
    primary = view.node(group.primary)
    return not (node.behind_nat and primary and primary.behind_nat)


def is_usable(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether the cluster may start a group's tasks on its data on a node, if that has room."""
    node = view.node(node_id)
    return node is not None and not all_exclusions(view, group, node)


def has_room(view: StoreView, group: VolumeGroup, node: Node) -> bool:
    """Whether the reservations of a volume group's tasks fit on a node, also when they wake."""
    moving = [t for t in tasks_of(view, *group.names) if t.is_active and t.node_id != node.id]
    reserved = [
        *{task.slot_key: task.reservations for task in moving}.values(),
        *(
            group_spec(view, s).task_template.reservations
            for s in services_of(view, group)
            if is_asleep(s.spec) or is_stopped(view, s)
        ),
    ]
    cpus = sum(r.nano_cpus for r in reserved)
    memory = sum(r.memory_bytes for r in reserved)
    spares_machine = any(service.spares_machines for service in services_of(view, group))
    needed = Resources(nano_cpus=cpus, memory_bytes=memory)
    return load_of(view, node).has_capacity(needed, spares_machine=spares_machine)


def colocation_needs(view: StoreView, group: VolumeGroup) -> list[TaskRequirements]:
    """The host ports, replica limits and affinities that a group's services need on a node."""
    policies = PolicyIndex()
    policies.update(view, (service.id for service in view.services()), cluster=False)
    specs = {service.id: service.spec for service in services_of(view, group)}
    needs = []
    for service_id, spec in specs.items():
        affinities = policies.affinities(view, service_id)
        required = {  # not those that move along, or have no place yet
            ident: name
            for ident, name in affinities.required.items()
            if ident not in specs and view.active_tasks(ident)
        }
        needs.append(
            TaskRequirements(
                service_id=service_id,
                reservations=Resources(),
                plugins=(),
                constraints=(),
                platforms=(),
                ports=host_ports(spec.ports),
                max_replicas=spec.task_template.effective_placement.max_replicas,
                affinities=affinities._replace(required=required),
            )
        )
    return needs


def colocation_conflict(view: StoreView, needs: list[TaskRequirements], node: Node) -> str:
    """The scheduler's error if these requirements conflict with a node's tasks; otherwise ""."""
    load = load_of(view, node)
    for need in needs:
        reason = need.failed_colocation_filter(load)
        if reason is not None:
            return explain([reason], need.affinities)
    return ""


def can_start_on(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether the tasks of a volume group fit on a node, beside the node's own tasks."""
    node = view.node(node_id)
    return (
        node is not None
        and has_room(view, group, node)
        and not colocation_conflict(view, colocation_needs(view, group), node)
    )


def has_partners(view: StoreView, group: VolumeGroup, node_id: str) -> bool:
    """Whether a node runs all services that a volume group's services have an affinity with."""
    present = {task.service_id for task in view.tasks_on_node(node_id) if task.is_active}
    return all(present.issuperset(n.affinities.required) for n in colocation_needs(view, group))


def is_pending_since_failover(view: StoreView, group: VolumeGroup) -> bool:
    """Whether the volumes have failed over, and no task has been placed on the new node yet."""
    failover = group.result(OperationKind.FAILOVER)
    if failover is None or failover.failures:
        return False
    tasks = tasks_of(view, *group.names)
    return any(task.is_active for task in tasks) and not any(
        task.node_id == group.primary and (task.is_active or task.running_at >= failover.at)
        for task in tasks
    )


def choose_target(
    view: StoreView, group: VolumeGroup, kind: OperationKind, is_capable: Callable[[str], bool]
) -> str:
    """The best node for a move or for one more copy; "" if there is none."""
    is_copy = kind is OperationKind.COPY
    holders = {copy.node_id for copy in group.copies}
    excluded = {group.primary}
    if is_copy:
        excluded |= holders  # a second copy on one node protects nothing
    has_files = holders.union(stale.node_id for stale in group.stale if not stale.volumes)
    failing = failing_target(group, kind)

    def rank(node: Node) -> tuple[bool, bool, bool, int, int, str]:
        return (
            node.id == failing,  # else a node with a full disk would be chosen for ever
            # Else a database would not fail over by itself, although a third node is there.
            is_copy and bool(group.database) and not has_referee(view, group.primary, node.id),
            node.id not in has_files,  # a node that has a snapshot needs only the changes
            len(view.volumes.related(node.id)),  # else all volumes would gather on one node
            len(view.tasks_on_node(node.id)),
            node.id,
        )

    services = services_of(view, group)
    suitable = (
        node
        for node in sorted(view.nodes(), key=rank)
        if node.id not in excluded
        and node.schedulable
        and is_capable(node.id)
        and can_receive(view, group, node)
        and not (group.by_default and has_other_data(view, group, node.id))
        # Tasks follow their data, so they would stay pending on a node that they may not use.
        and not any(any(exclusions.of_service(view, service, node)) for service in services)
        and not architectures.exclusion(view, group, services, node)
    )
    nodes = list(islice(suitable, _COPY_TRIALS if is_copy else None))
    if not nodes:
        return ""
    needs = colocation_needs(view, group)
    for node in nodes:
        if is_copy and node.id == failing:
            break  # its room is of no use if the copy never arrives
        if has_room(view, group, node) and not colocation_conflict(view, needs, node):
            return node.id
    if is_copy:
        # A copy protects the data also on a full node: a failover can preempt tasks, or move on.
        return nodes[0].id
    return ""  # a move would stop tasks that could not start again


def failing_target(group: VolumeGroup, kind: OperationKind) -> str:
    """The last target of moves or copies that keep failing; "" if they do not.

    One failure is not enough: the next try can use the files that have arrived.
    """
    last = group.result(kind)
    return last.target if last and last.failures > 1 else ""


def verifying_service(view: StoreView, group: VolumeGroup) -> Service | None:
    """The service to start on a backup to verify it, preferably one with verify labels."""
    asking = {labels.VERIFY.name, labels.VERIFY_COMMAND.name, labels.REPOSITORY.name}
    services = services_of(view, group)
    return max(services, key=lambda s: len(asking & s.spec.labels.keys()), default=None)


def choose_verifier(
    view: StoreView, group: VolumeGroup, service: Service, is_capable: Callable[[str], bool]
) -> str:
    """The node on which to verify a backup: one with room for the service's task, or "".

    The primary comes last. After a failure, the next node is tried.
    """
    spec = service.stable.spec.task_template
    holders = {copy.node_id for copy in group.copies}
    nodes = [
        node.id
        for node in view.nodes()
        if node.schedulable
        and is_capable(node.id)
        and is_eligible(spec, node)
        and not bars(view, service, node)
        # Its result would say nothing about a restore on the architecture of the data.
        and not architectures.exclusion(view, group, [service], node)
        and load_of(view, node).has_capacity(spec.reservations)
    ]
    # A verification competes with production for disk and memory. A copy's node has the image.
    nodes.sort(key=lambda ident: (ident == group.primary, ident not in holders, ident))
    last = group.result(OperationKind.VERIFY)
    if last is None or last.target not in nodes:
        return next(iter(nodes), "")
    if not last.failures:
        return last.target  # it is known to work, and has the image
    # The node may have been at fault, and a good backup would never pass there.
    return nodes[(nodes.index(last.target) + 1) % len(nodes)]


def verify_spec(view: StoreView, group: VolumeGroup, backup: BackupSpec) -> BackupSpec:
    """The backup spec with the service and command that verify it. Raises InvalidInput."""
    service = verifying_service(view, group)
    if service is None:
        raise InvalidInput(
            f"no service with settings for volumes mounts {group.title}",
            advice="deploy it first; volume restore --as restores a backup without a service",
        )
    command = labels.VERIFY_COMMAND.get(service.spec.labels, "")
    return replace(backup, service_id=service.id, command=command)


def require_backup_place(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None) -> None:
    """Refuse backup settings that would have no effect in this cluster. Raises SwarmletError."""
    if view.cluster_backups is None and (reason := labels.missing_place(spec, old)):
        raise InvalidInput(f"service {spec.name}: {reason}", advice=labels.GIVE_PLACE)
    own_places.require_right_form(view, spec, old)


def cluster_spec(view: StoreView) -> BackupSpec | None:
    """The settings for reading volumes from the cluster's backups; None if those are off."""
    cluster = view.cluster_backups
    if cluster is None:
        return None
    return BackupSpec(repository=cluster.volumes_repository, secret_id=CLUSTER_KEY)


def _place_in_cluster(view: StoreView, group: VolumeGroup) -> str:
    """The cluster's repository, for a volume that has lost its service or has opted out; or ""."""
    cluster = view.cluster_backups
    if cluster is None:
        return ""
    if group.backups and not cluster.is_for_volumes(group.backups[-1].repository):
        return ""  # its newer backups are elsewhere, and a restore would take an old one
    return cluster.volumes_repository


def how_to_read(repository: str) -> str:
    """The advice for reading the backups in a repository that no setting names."""
    return (
        "put the password and the keys of that place into a secret, and add "
        f"--from {shlex.quote(repository)} --secret SECRET"
    )


def _only_in_former_place(view: StoreView, group: VolumeGroup) -> InvalidInput:
    former = group.backups[-1].repository
    if view.cluster_backups:
        target = f"--to {shlex.quote(view.cluster_backups.volumes_repository)}"
    else:
        target = f"--to {shlex.quote(former)} --secret SECRET"
    return InvalidInput(
        f"{group.title} has no place for backups; its latest one is in {former}",
        advice=f"to read it, {how_to_read(former)}; to make a new one: "
        f"swarmlet volume backup {target} {group.id}",
    )


def _secret_id(view: StoreView, repository: str, secret: str) -> str:
    if labels.is_archive(repository):
        return ""
    if not secret:
        raise InvalidInput(
            "a repository of restic needs a password",
            advice="create a secret with a line RESTIC_PASSWORD=…, and with the keys of an S3 "
            "server, and name it with --secret",
        )
    try:
        return find_secret(view, secret).id
    except NotFound as exc:
        advice = f"create it with the repository's RESTIC_PASSWORD: swarmlet secret create {secret}"
        raise NotFound(exc.message, advice=f"{advice} FILE", about=exc.about) from None


def backup_spec(view: StoreView, group: VolumeGroup, overrides: Mapping[str, str]) -> BackupSpec:
    """The backup spec from the owners' labels and ``overrides``. Raises InvalidInput, NotFound."""
    settings = {**group_labels(view, group), **overrides}
    repository = labels.REPOSITORY.get(settings, "") or _place_in_cluster(view, group)
    if not repository and group.backups:
        raise _only_in_former_place(view, group)
    if not repository:
        raise InvalidInput(
            f"{group.title} has no place for backups",
            advice="name one with --to (to read a backup: --from), or set the service label "
            f"{labels.REPOSITORY.name}; for all volumes: swarmlet backup enable PLACE",
        )
    cluster = view.cluster_backups
    if cluster and cluster.is_for_volumes(repository) and labels.SECRET.name not in overrides:
        secret_id = CLUSTER_KEY
    else:
        secret_id = _secret_id(view, repository, labels.SECRET.get(settings, ""))
    # A command runs in the service whose label it is, which may be another stack's than the rest.
    command = group_labels(view, group).get(labels.COMMAND.name)
    services = sorted(
        services_of(view, group), key=lambda s: s.spec.labels.get(labels.COMMAND.name) != command
    )
    if labels.REPOSITORY.name in overrides:
        keep = Retention()  # the labels are about another place, and must delete nothing here
    else:
        keep = labels.KEEP.get(settings, Retention())
    is_number = keep == Retention(last=keep.last)
    return BackupSpec(
        repository=repository,
        secret_id=secret_id,
        service_id=next((s.id for s in services if labels.COMMAND.name in s.spec.labels), ""),
        command=labels.COMMAND.get(settings, ""),
        pause=labels.PAUSE.get(settings, default=True),
        keep=keep.last if is_number else 0,
        retention=None if is_number else keep,
    )


def by_hand(view: StoreView, group: VolumeGroup, backup: BackupSpec) -> BackupSpec:
    """Adapt the retention in a backup's settings for a backup that is made by hand.

    The data may be damaged, so this backup must not displace the day's good one. A ``keep`` by
    days, weeks or months is left to the schedule; without one, it spares the previous backup.
    """
    if labels.SCHEDULE.read(group_labels(view, group)):
        return replace(backup, retention=None)
    if rule := backup.retention:
        return replace(backup, retention=rule._replace(last=max(rule.last, 2)))
    return backup


def keeps_by_default(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a group has the retention of the cluster's backups, and nobody has set that."""
    if view.cluster_backups is None or not view.cluster_backups.keeps_by_default:
        return False
    owners = filter(None, (view.service(service_id) for service_id, _ in group.owners))
    is_set = any(labels.KEEP.name in service.spec.labels for service in owners)
    return not is_set and labels.KEEP.name in group_labels(view, group)


def is_usual_backup(view: StoreView, group: VolumeGroup, backup: BackupSpec) -> bool:
    """Whether a backup uses the repository and the secret of the volumes' own settings."""
    usual = usual_backup_spec(view, group)
    if usual is None or backup.secret_id != usual.secret_id:
        return False
    return repository_key(backup.repository) == repository_key(usual.repository)


def usual_backup_spec(view: StoreView, group: VolumeGroup) -> BackupSpec | None:
    """The backup settings of a volume group; None if they lack a repository or its secret."""
    try:
        return backup_spec(view, group, {})
    except (InvalidInput, NotFound):
        return None


def usual_place(view: StoreView, group: VolumeGroup) -> str:
    """The default backup repository of a volume group; "" if it has none."""
    if usual := usual_backup_spec(view, group):
        return usual.repository
    return labels.REPOSITORY.get(group_labels(view, group), "")  # its secret is missing


def is_backed_up_to(view: StoreView, group: VolumeGroup, repository: str) -> bool:
    """Whether a group's settings name a repository: not if its service is gone or has opted out."""
    place = labels.REPOSITORY.get(group_labels(view, group), "")
    return repository_key(repository) == repository_key(place)
