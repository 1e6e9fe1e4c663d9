"""Decides which services a recovery may start now, and what a person must still do."""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.control.problems.subjects import service_problem
from swarmlet.control.recovery import needs, volumes
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.start_order import start_needs
from swarmlet.control.volumes import sources
from swarmlet.errors import FailedPrecondition
from swarmlet.model.constraints import Constraint, node_matches, parse_constraint
from swarmlet.model.dependencies import reachable
from swarmlet.model.naming import FORMER_LABELS
from swarmlet.model.objects import Service
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.recovery import Chore, Recovery, VolumeGap
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import Role, stack_of
from swarmlet.model.stack_dialect import change_advice, constraint_removal
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.state.lookup import node_name
from swarmlet.state.stopping import held_services, is_held, is_stopped_since_loss
from swarmlet.state.store import StoreView


def _groups_under_way(view: StoreView) -> list[VolumeGroup]:
    loading = [group for group in volumes.lost_groups(view) if needs.is_loading(group)]
    return loading + [g for g in volumes.open_groups(view) if volumes.expected_nodes(view, g)]


def startable(view: StoreView) -> list[Service]:
    """The services that a recovery may start: their data is back, and their stack loaded.

    A stack starts as a whole, or its programs would use up their restarts without their database.
    """
    recovery = view.recovery
    if recovery is None or not recovery.request_id:
        return []
    held = held_services(view)
    under_way = {name for group in _groups_under_way(view) for name in group.names}

    def is_loading(service: Service) -> bool:
        # Only what is still on its way counts. What cannot be restored would hold a stack for ever.
        if not recovery.has_tried_images and needs.missing_images_of(view, service):
            return True
        return any(volume.name in under_way for volume in needs.missing_volumes(view, service))

    loading_stacks = {stack_of(service.spec) for service in held if is_loading(service)}
    ready = []
    for service in held:
        if stack_of(service.spec) in loading_stacks:
            continue
        if _lacks_data(view, service):
            continue  # it would fail, or begin anew on an empty volume
        if _dependency_without_data(view, service):
            continue  # it would use up its restarts while that one stays held
        ready.append(service)
    return ready


def _lacks_data(view: StoreView, service: Service) -> bool:
    return bool(needs.missing_volumes(view, service) or needs.written_folders(view, service))


def _dependency_without_data(view: StoreView, service: Service) -> Service | None:
    """A direct or indirect dependency that the recovery keeps stopped for lack of its data."""

    def held_needs(name: str) -> Iterator[str]:
        waiting = view.service_by_name(name)
        for need in start_needs(view, waiting) if waiting else ():
            other = view.service_by_name(need.service)
            if need.required and other is not None and is_held(view, other):
                yield need.service

    names = reachable(held_needs(service.spec.name), held_needs)
    required = filter(None, map(view.service_by_name, names))
    return next((other for other in required if _lacks_data(view, other)), None)


def services_with_loading_volumes(view: StoreView) -> Iterator[tuple[Service, str]]:
    """Yield each service that waits only for its volumes, with the node that restores them."""
    for group in filter(needs.is_loading, volumes.lost_groups(view)):
        for op in group.operations:
            for service in volumes.users_of(view, group):
                if not needs.missing_images_of(view, service):
                    yield service, op.target


def require_data(view: StoreView, service: Service) -> None:
    """Refuse to start a service without the data that it had on the lost machines."""
    if view.recovery is None or not is_stopped_since_loss(view, service):
        return
    if not _lacks_data(view, service):
        return
    if chore := next(_data_chores(view, view.recovery, service), None):
        raise FailedPrecondition(chore.text, advice=chore.advice)
    raise FailedPrecondition(
        f"service {service.spec.name} stays stopped, because its data is not back yet",
        advice="try again when swarmlet volume ls shows that it is restored",
    )


def is_busy(view: StoreView, recovery: Recovery) -> bool:
    """Whether the cluster has more to load or to start by itself."""
    if not recovery.request_id:
        return False
    return not recovery.has_tried_images or bool(_groups_under_way(view) or startable(view))


def loading_lines(view: StoreView, recovery: Recovery) -> Iterator[str]:
    if recovery.request_id and not recovery.has_tried_images and needs.missing_images(view):
        yield "images: reading the backup"
    for group in filter(needs.is_loading, volumes.lost_groups(view)):
        for op in group.operations:
            yield f"{group.title}: loading on node {node_name(view, op.target)}"


def loaded_lines(view: StoreView, recovery: Recovery) -> Iterator[str]:
    for group in view.volumes.ordered():
        results = [
            r for r in group.results if r.kind in needs.LOADING and r.at >= recovery.began_at
        ]
        for result in results:
            if not result.failures:
                # The message of a restore names all volumes itself.
                is_restore = result.kind is OperationKind.RESTORE
                title = f"volume {group.id}" if is_restore else group.title
                yield f"{title}: {result.message}"
        node = view.node(group.primary)
        if node and not results and node.hostname in {s.hostname for s in recovery.survivors}:
            yield f"{group.title}: keeps the data that is on {node.hostname}"


def absent_nodes(view: StoreView, recovery: Recovery) -> list[str]:
    """The host names of the lost cluster that no node of this one has."""
    present = {node.hostname for node in view.nodes()}
    return sorted({lost.hostname for lost in recovery.nodes} - present - {""})


# --- what is left to a person ---------------------------------------------------------------------


def chores(view: StoreView, recovery: Recovery) -> Iterator[Chore]:
    """Yield what a person must do before all services and data of a recovery are back."""
    named = set[str]()
    for service in sorted(view.services(), key=lambda service: service.spec.name):
        is_stopped_by_user = service.id in view.stopped and not is_held(view, service)
        if is_stopped_by_user or is_sidecar(service.spec):
            continue
        yield from _placement_chores(view, recovery, service)
        yield from _image_chores(view, recovery, service)
        if is_held(view, service):
            yield from _data_chores(view, recovery, service)
            yield from _dependency_chores(view, recovery, service)
            named.update(needed.name for needed in needs.missing_volumes(view, service))
    for group in volumes.lost_groups(view):
        # No held service needs it. If it never had a backup, nobody can do anything about it.
        gap = _gap_of(view, recovery, group.id)
        if gap and gap.advice and named.isdisjoint(group.names):
            removal = f"swarmlet volume rm -f {' '.join(group.names)}"
            advice = f"{gap.advice}; if it is not needed: {removal}"
            yield Chore(text=f"{group.title} is not back: {gap.reason}", advice=advice)


def _placement_chores(view: StoreView, recovery: Recovery, service: Service) -> Iterator[Chore]:
    if any(suits_group(view, service, node) for node in view.nodes()):
        return
    name = service.spec.name
    rules = service.spec.task_template.effective_placement.constraints
    unmet = [rule for rule in rules if not any(node_matches((rule,), n) for n in view.nodes())]
    for rule in unmet:
        text = f"no node meets the constraint {rule} of service {name}"
        yield Chore(text=text, advice=_constraint_advice(recovery, service, rule), service=name)
    if not unmet:
        text = f"no node meets the constraints, the platform and the grants of service {name}"
        advice = f"add a machine that does, or change it; see swarmlet service inspect {name}"
        yield Chore(text=text, advice=advice, service=name)


def _constraint_advice(recovery: Recovery, service: Service, rule: str) -> str:
    constraint = parse_constraint(rule)
    removal = change_advice(service.spec, constraint_removal(rule))
    if isinstance(constraint, Constraint) and constraint.equal:
        value = constraint.value
        if label := FORMER_LABELS.get(constraint.key):
            return f"let a node stand in: swarmlet node update --label-add {label}={value} NODE"
        if constraint.key == "node.role" and value == Role.WORKER:
            # Not ``node demote``: the only manager cannot, and one of three leaves none to spare.
            return f"all nodes are managers; swarmlet node add USER@HOST, or: {removal}"
        if constraint.key == "node.labels.":
            label = constraint.label
            owners = [node.hostname for node in recovery.nodes if node.labels.get(label) == value]
            earlier = f" (it was on {', '.join(owners)})" if owners else ""
            return f"swarmlet node update --label-add {label}={value} NODE{earlier}"
    return f"add a machine that does, or: {removal}"


def _image_chores(view: StoreView, recovery: Recovery, service: Service) -> Iterator[Chore]:
    if not recovery.has_tried_images:
        return
    name = service.spec.name
    for image in needs.missing_images_of(view, service):
        if not image.cached:
            reason = recovery.image_error or "it is in no backup"
            yield Chore(
                text=f"the image {image.repository} of service {name} is not back: {reason}",
                advice="deploy its stack again with --build; or, if you have that very image: "
                "swarmlet image push IMAGE",
                service=name,
            )


def _data_chores(view: StoreView, recovery: Recovery, service: Service) -> Iterator[Chore]:
    """What a person must do about the data without which a service stays stopped."""
    survivors = needs.survivors_of(view, service)
    if survivors:
        yield from _survivor_chores(view, service, survivors)

    for needed in needs.missing_volumes(view, service):
        if _is_kept_by_group(view, service, needed):
            gap = _gap_of(view, recovery, needed.name)
            if gap is None:
                continue  # it is on its way, and nobody needs to act
            yield _volume_chore(service, needed.name, gap, _empty_start(view, service, needed.name))
        elif not survivors:
            # A survivor would have it, and the advice to start empty would abandon that data.
            gap = _unmanaged_gap(view.volumes.get(needed.name))
            yield _volume_chore(service, needed.name, gap, _forced_start(service))

    if survivors:
        return  # they have its folders too, which their chore says
    name = service.spec.name
    for folder in needs.written_folders(view, service):
        yield Chore(
            text=f"service {name} stays stopped, because no backup has its folder {folder}",
            advice=f"put that folder on {_node_of(view, service)}, then: {_forced_start(service)}",
            service=name,
        )


def _is_kept_by_group(view: StoreView, service: Service, needed: needs.NeededVolume) -> bool:
    """Whether a needed volume was managed in the lost cluster, so that it can be restored."""
    if group := view.volumes.get(needed.name):
        return needs.follows(needed, service, group)
    return any(needed.name in lost.names for lost in volumes.lost_groups(view))


def _volume_chore(service: Service, volume: str, gap: VolumeGap, empty_start: str) -> Chore:
    name = service.spec.name
    return Chore(
        text=f"service {name} stays stopped, because volume {volume} is not back: {gap.reason}",
        advice="; ".join(filter(None, (gap.advice, f"to start it empty: {empty_start}"))),
        service=name,
    )


def _forced_start(service: Service) -> str:
    return f"swarmlet start --force {service.spec.name}"


def _empty_start(view: StoreView, service: Service, volume: str) -> str:
    """The command line that starts a service with an empty volume in place of a lost one."""
    group = view.volumes.get(volume)
    if group and view.recovery and view.recovery.has_lost(group.primary):
        # As long as the group names the lost node, the started service would wait for it.
        return f"swarmlet volume rm -f {volume} && {_forced_start(service)}"
    return _forced_start(service)


def _dependency_chores(view: StoreView, recovery: Recovery, service: Service) -> Iterator[Chore]:
    other = _dependency_without_data(view, service)
    if other is not None and any(_data_chores(view, recovery, other)):
        name = service.spec.name
        yield Chore(
            text=f"service {name} stays stopped, because it depends on {other.spec.name}",
            advice=f"it starts after that service; to start it now: swarmlet start {name}",
            service=name,
        )


def _survivor_chores(view: StoreView, service: Service, hostnames: list[str]) -> Iterator[Chore]:
    """Yield advice for a service whose unmanaged data is only on surviving machines.

    It stays stopped, because it might start on another node.
    """
    missing = needs.missing_volumes(view, service)
    data = [needed.name for needed in missing if needs.is_unmanaged(view, needed, service)]
    data += needs.written_folders(view, service)
    if not data:
        return
    name = service.spec.name
    advice = f"swarmlet start --force {name}; its tasks on other nodes start without that data"
    if len(hostnames) == 1 and not service.spec.is_global:
        advice = (
            f"swarmlet service update --constraint-add node.hostname=={hostnames[0]} {name} && "
            f"swarmlet start {name}"
        )
    text = f"service {name} stays stopped, because only {', '.join(hostnames)} has {data[0]}"
    yield Chore(text=text, advice=advice, service=name)


def _gap_of(view: StoreView, recovery: Recovery, volume: str) -> VolumeGap | None:
    """Why a lost volume does not come back by itself; None if it does."""
    if gap := recovery.gaps.get(volume):
        group = view.volumes.get(volume)
        if group and _has_unnamed_data(view, group, gap):
            # A lost machine has joined since, and may have the only data.
            ways = (sources.ways_to_data(view, group), gap.advice)
            return replace(gap, advice="; ".join(filter(None, ways)))
        return gap
    for group in volumes.open_groups(view):
        if volume in group.names and not volumes.expected_nodes(view, group):
            services = ", ".join(s.spec.name for s in volumes.users_of(view, group))
            return VolumeGap(f"no node suits {services}", "it is restored as soon as one does")
    return None


def _has_unnamed_data(view: StoreView, group: VolumeGroup, gap: VolumeGap) -> bool:
    """Whether a node has data of a lost volume group that the advice does not mention."""
    nodes = {source.node_id for source in sources.newest_first(view, group)}
    return bool(nodes - {"", gap.offered_node})


def _unmanaged_gap(group: VolumeGroup | None) -> VolumeGap:
    if group and group.shared:
        return VolumeGap("it was made by hand, with a driver or options", "make it on each node")
    return VolumeGap("it was not backed up, since each node had its own")


def _node_of(view: StoreView, service: Service) -> str:
    """The nodes on which a service will run, in words."""
    for needed in needs.needed_volumes(view, service):
        group = view.volumes.get(needed.name)
        if group and (node := view.node(group.primary)):
            return f"node {node.hostname}"
    return "the nodes that may run it"


# --- the list of problems -------------------------------------------------------------------------


def recovery_problems(view: StoreView) -> Iterator[ClusterProblem]:
    """Report each service that a recovery keeps stopped, so it does not seem intended."""
    recovery = view.recovery
    if recovery is None:
        return
    kind = ProblemKind.RECOVERY_UNFINISHED
    if not recovery.request_id:
        reason = "setup was interrupted, or is still joining machines; no service runs yet"
        problem = ClusterProblem.of(kind, "cluster", reason, recovery.began_at)
        yield replace(
            problem,
            headline="the cluster has not come back from its backup",
            advice=f"swarmlet setup --restore {recovery.source} MACHINE...",
        )
        return
    if recovery.image_error:
        reason = "an image cannot be loaded, and until it is, the cluster's state is not backed up"
        problem = ClusterProblem.of(kind, "images", reason, recovery.began_at)
        yield replace(
            problem,
            headline="the images have not come back from their backup",
            advice=f"swarmlet setup --restore {recovery.source} MACHINE... names the cause",
        )
    for service in held_services(view):
        left = (
            *_placement_chores(view, recovery, service),
            *_data_chores(view, recovery, service),
            *_dependency_chores(view, recovery, service),
        )
        reason = left[0].text if left else "the data and the images of its stack are being loaded"
        problem = service_problem(kind, service, reason, recovery.began_at)
        yield replace(problem, advice=left[0].advice) if left else problem
