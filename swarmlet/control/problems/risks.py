"""Finds the protection that a cluster lacks although nothing is broken.

What was asked for and does not work is a problem (:mod:`.listing`), and is not repeated here.
"""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.access import confinement, verdict
from swarmlet.control.problems.spare_room import no_room_risk
from swarmlet.control.volumes import architectures, databases, default_policy, notes, settings
from swarmlet.control.volumes.unmanaged import unmanaged_mounts
from swarmlet.model import budgets
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.access.roles import Caller
from swarmlet.model.api.anonymous_files import AnonymousFiles, LooseJournal
from swarmlet.model.labels import Label
from swarmlet.model.notifications.receiver_urls import parse_receiver_url
from swarmlet.model.notifications.records import NotificationReceiver
from swarmlet.model.objects import Node, Service
from swarmlet.model.paths import name_first
from swarmlet.model.risks import ACCEPTED, Risk, RiskKind, accepting_selectors
from swarmlet.model.specs import Mount, Role, stack_of
from swarmlet.model.stack_dialect import (
    Change,
    change_advice,
    constraint_removal,
    file_advice,
    label_change,
)
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.databases import looks_like_postgres
from swarmlet.model.volumes.default_policy import SETTING as DEFAULT_POLICY
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.access import has_deployer
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: The most names in one line.
_NAMED: Final = 3

#: From this share of its limit on, a pause is a risk: the data can still triple.
_LONG_PAUSE: Final = 1 / 3

_ENABLE_BACKUPS: Final = "swarmlet backup enable PLACE"
_BACK_UP_ALL: Final = "swarmlet backup now"


class _Data(NamedTuple):
    """A volume group that is in use, with its services and the settings that apply to it."""

    group: VolumeGroup
    services: list[Service]
    labels: dict[str, str]

    @property
    def names(self) -> list[str]:
        return [name for name in self.group.names if not is_anchor(name)]

    @property
    def unsaved_names(self) -> list[str]:
        return [name for name in self.group.unsaved_names if not is_anchor(name)]

    @property
    def owners(self) -> list[Service]:
        """The services whose settings apply, by name; without any, all that use the volumes."""
        owners = [service for service in self.services if service.id in dict(self.group.owners)]
        return sorted(owners or self.services, key=lambda service: service.spec.name)


class _StackData:
    """Where the services of one stack keep their data."""

    def __init__(self) -> None:
        self.managed: list[_Data] = []
        self.unmanaged: list[tuple[Service, Mount]] = []
        self.anonymous: list[AnonymousFiles] = []
        self.journals: list[LooseJournal] = []
        #: The names of the services that could start on another node without their volumes.
        self.may_start_empty: list[str] = []


def find_risks(
    view: StoreView,
    caller: Caller,
    now: Instant,
    anonymous: Sequence[AnonymousFiles] = (),
    journals: Sequence[LooseJournal] = (),
) -> Iterator[Risk | None]:
    """Yield the risks that a caller may see, even accepted ones, and None to allow a pause.

    Each stack has risks of its own, so that neither the advice for a preview nor its acceptance
    stands in for production's. Within a kind, the oldest stack comes first.

    ``view`` must be unfiltered. A caller's own hides receivers and settings, which would then seem
    to be missing.
    """
    if view.is_rehearsal:
        return  # it is meant to be lost, and refuses every remedy
    stacks = defaultdict(_StackData, {"": _StackData()})
    yield from _collect_data(view, caller, anonymous, stacks)
    for journal in journals:
        if owner := view.service_by_name(journal.service):
            stacks[stack_of(owner.spec)].journals.append(journal)
    no_room = (yield from no_room_risk(view)) if caller.is_admin else None
    found: list[Risk] = []
    accepted = ACCEPTED.get(view.cluster_labels, frozenset())
    for stack, data in stacks.items():
        if view.rehearsal_in(stack):
            continue
        # Nobody but an admin could follow the advice about the cluster itself.
        with_cluster = caller.is_admin and not stack
        risks = (
            _anonymous_data(data.anonymous),
            _loose_journal(data.journals),
            _no_backup(view, data.managed, is_admin=caller.is_admin, with_state=with_cluster),
            _long_pause(view, data.managed),
            _unlogged_tables(view, data.managed),
            _nobody_told(view, now) if with_cluster else None,
            no_room if with_cluster else None,
            _empty_volume(data.may_start_empty),
            _one_disk(view, data.managed),
            _unmanaged(view, data.unmanaged),
            _locked_out(view, stack, data.managed, is_admin=caller.is_admin),
        )
        for risk in filter(None, risks):
            is_accepted = bool(accepting_selectors(accepted, risk.kind, stack))
            acceptance = _acceptance(risk.kind, stack) if caller.is_admin else ""
            found.append(replace(risk, stack=stack, is_accepted=is_accepted, acceptance=acceptance))
        yield None
    for kind in RiskKind:
        yield from (risk for risk in found if risk.kind == kind)


def _collect_data(
    view: StoreView,
    caller: Caller,
    anonymous: Sequence[AnonymousFiles],
    stacks: defaultdict[str, _StackData],
) -> Iterator[None]:
    """Add the data that a caller sees to ``stacks``, in steps, beginning with the oldest stack."""
    at_risk = set(default_policy.services_at_risk(view))
    # The loops run over copies, because the state may change at each yield.
    visible = (service for service in view.services() if caller.sees(service.spec.labels))
    for service in sorted(visible, key=lambda service: (service.created_at, service.spec.name)):
        data = stacks[stack_of(service.spec)]
        if service.spec.name in at_risk:
            data.may_start_empty.append(service.spec.name)
        elif _may_matter(service):
            data.unmanaged += ((service, mount) for mount in unmanaged_mounts(view, service))
        yield None

    for group in view.volumes.ordered():
        users = [] if group.shared else settings.services_of(view, group)
        each = _Data(group, users, volumes.group_labels(view, group))
        if users and each.names and all(caller.sees(user.spec.labels) for user in users):
            for stack in sorted({stack_of(owner.spec) for owner in each.owners}):
                stacks[stack].managed.append(each)
        yield None

    for files in anonymous:
        owner = view.service_by_name(files.service)
        if owner and _may_matter(owner):
            stacks[stack_of(owner.spec)].anonymous.append(files)


def _acceptance(kind: str, stack: str) -> str:
    command = f"swarmlet status --accept {kind}"
    return f"{command} --stack {shlex.quote(stack)}" if stack else command


def _volumes(data: Sequence[_Data], one: str, several: str) -> str:
    """The names of volumes, followed by the right form of a verb."""
    return _named([name for each in data for name in each.names], one, several)


def _named(names: Sequence[str], one: str, several: str) -> str:
    if len(names) == 1:
        return f"volume {names[0]} {one}"
    return f"volumes {name_first(names, _NAMED)} {several}"


def _update(service: Service, change: Change) -> str:
    if advice := file_advice(service.spec, change.edit):
        return advice
    command = change_advice(service.spec, change)
    if stack_of(service.spec):  # the next deployment undoes a change by hand
        return f"run this, and make the same change in the stack's file: {command}"
    return command


def _with_policy(view: StoreView, data: _Data, values: dict[Label[Any], str]) -> Change:
    """The change that sets these labels, and the volume's present policy if it is implicit."""
    if labels.POLICY.name in data.labels:
        return label_change(values)
    # Any setting ends the default policy, and the next drain would stop the service.
    return label_change({labels.POLICY: volumes.group_policy(view, data.group)} | values)


# --- backups --------------------------------------------------------------------------------------


def _no_backup(
    view: StoreView, data: Sequence[_Data], *, is_admin: bool, with_state: bool
) -> Risk | None:
    """A single risk that names the cluster's state and all volumes without regular backups."""
    if view.is_recovering:
        return None  # that is a problem, and backups wait for its end
    progress = progress_of(view)
    # A backup of the state that fails is a problem, and would be listed twice.
    was_tried = bool(progress.saved_at or progress.failures)
    lacks_state = with_state and not was_tried
    lacking = [each for each in data if _lacks_backups(view, each)]
    if not lacks_state and not lacking:
        return None

    never_saved = [each for each in lacking if each.unsaved_names]
    saved_by_hand = [each for each in lacking if not each.unsaved_names]
    gaps = []
    if lacks_state:
        gaps.append(_state_without_backup(view))
    if never_saved:
        names = [name for each in never_saved for name in each.unsaved_names]
        gaps.append(f"{_named(names, 'has', 'have')} no backup")
    if saved_by_hand:
        gaps.append(f"{_volumes(saved_by_hand, 'has', 'have')} no scheduled backup")

    if lacks_state:  # the cluster's backup covers volumes too, so one command is enough
        advice = _BACK_UP_ALL if view.cluster_backups else _ENABLE_BACKUPS
    else:
        most_urgent = (never_saved or saved_by_hand)[0]
        advice = _backup_advice(view, most_urgent, is_admin=is_admin)
    return Risk(kind=RiskKind.NO_BACKUP, title="; ".join(gaps), advice=advice)


def _lacks_backups(view: StoreView, data: _Data) -> bool:
    if not data.labels.keys() >= {labels.REPOSITORY.name, labels.SCHEDULE.name}:
        return not all(labels.wants_no_backup(service.spec.labels) for service in data.owners)
    last = data.group.result(OperationKind.BACKUP)
    is_problem = bool(last and last.failures) or settings.is_lost(view, data.group.primary)
    return bool(data.unsaved_names) and not is_problem


def _backup_advice(view: StoreView, data: _Data, *, is_admin: bool) -> str:
    if labels.REPOSITORY.name not in data.labels:
        return _ENABLE_BACKUPS if is_admin else f"ask an admin for {_ENABLE_BACKUPS}"
    if labels.SCHEDULE.name not in data.labels:
        return _update(data.owners[0], label_change({labels.SCHEDULE: "@daily"}))
    if is_admin and view.cluster_backups:
        return _BACK_UP_ALL
    return f"swarmlet volume backup {data.group.id}"


def _state_without_backup(view: StoreView) -> str:
    cost = "the cluster's secrets and stacks have no backup"
    managers = [node for node in view.nodes() if node.role is Role.MANAGER]
    if len(managers) == 1:
        return f"{cost}, and would be lost with {managers[0].display_name}"
    return cost


def _long_pause(view: StoreView, data: Sequence[_Data]) -> Risk | None:
    shares = [(_share_of_pause_limit(view, each), each) for each in data]
    long = sorted((pair for pair in shares if pair[0] >= _LONG_PAUSE), key=lambda pair: -pair[0])
    if not long:
        return None
    worst, *others = (each for _, each in long)
    title = (
        f"the last backup of {worst.group.title} paused its tasks for "
        f"{notes.pause_of_limit(view, worst.group)}, and backups fail beyond that"
    )
    if others:
        title += f"; {_volumes(others, 'is', 'are')} near the limit too"
    return Risk(kind=RiskKind.LONG_PAUSE, title=title, advice=_pause_advice(view, worst))


def _unlogged_tables(view: StoreView, data: Sequence[_Data]) -> Risk | None:
    found = [each for each in data if databases.loses_unlogged_tables(view, each.group)]
    if not found:
        return None
    return Risk(
        kind=RiskKind.UNLOGGED_TABLES,
        title=f"{_volumes(found, 'has', 'have')} a database with unlogged tables, which are empty "
        "after a failover or a restore",
        advice="if you need their rows, run ALTER TABLE NAME SET LOGGED for each; to list them: "
        "SELECT relname FROM pg_class WHERE relpersistence = 'u'",
    )


def _share_of_pause_limit(view: StoreView, data: _Data) -> float:
    if labels.REPOSITORY.name not in data.labels or not labels.PAUSE.get(data.labels, True):
        return 0  # its next backup pauses nothing
    return data.group.backup_pause / notes.pause_limit(view, data.group)


def _pause_advice(view: StoreView, data: _Data) -> str:
    # A command that the service has already may be no dump, so the user always has to name one.
    change = _with_policy(view, data, {labels.COMMAND: "DUMP", labels.PAUSE: "false"})
    if len(data.owners) == 1:
        update = _update(data.owners[0], change)
    else:  # only the user knows which of them is the database
        update = change_advice(replace(data.owners[0].spec, name="SERVICE"), change)
    return (
        f"keep the volumes of {node_name(view, data.group.primary)} on XFS or btrfs, or let a "
        f"command write a dump into the volume, and load that by hand after a loss: {update}"
    )


# --- messages -------------------------------------------------------------------------------------


def _nobody_told(view: StoreView, now: Instant) -> Risk | None:
    """The risk that nobody would be notified of a problem or of a dead cluster, if any.

    A heartbeat alone is enough, since it stops during any problem.
    """
    add_heartbeat = "swarmlet notify add --heartbeat URL"
    if not view.receivers:
        return Risk(
            kind=RiskKind.NO_RECEIVER,
            title="nobody is told of a problem, and no heartbeat shows that the cluster is dead",
            advice=f"swarmlet notify add URL, and {add_heartbeat}",
        )
    cost = "nobody is told if the whole cluster is dead"
    heartbeats = [r for r in view.receivers.ordered().values() if not r.takes_messages]
    outside = [receiver for receiver in heartbeats if not _is_own_route(view, receiver)]
    if not heartbeats:
        title = f"{cost}: it has no heartbeat"
        return Risk(kind=RiskKind.NO_HEARTBEAT, title=title, advice=add_heartbeat)
    if not outside:
        title = f"{cost}: the monitor of its heartbeat runs in the cluster itself"
        return Risk(kind=RiskKind.NO_HEARTBEAT, title=title, advice=add_heartbeat)
    # A monitor that has never got a heartbeat, as with a mistyped URL, does not miss it.
    if all(receiver.keeps_failing(now) for receiver in outside):
        title = f"no monitor accepts the heartbeat, so perhaps {cost}"
        advice = f"swarmlet notify test {outside[0].name}"
        return Risk(kind=RiskKind.NO_HEARTBEAT, title=title, advice=advice)
    return None


def _is_own_route(view: StoreView, receiver: NotificationReceiver) -> bool:
    return bool(view.routes.of_host(parse_receiver_url(receiver.url).host))


# --- disks ----------------------------------------------------------------------------------------


def _empty_volume(services: Sequence[str]) -> Risk | None:
    if not services:
        return None
    return Risk(
        kind=RiskKind.EMPTY_VOLUME,
        title=f"{name_first(services, _NAMED)} can start on another node with an empty volume",
        advice=f"swarmlet update {DEFAULT_POLICY.flag} move",
    )


def _one_disk(view: StoreView, data: Sequence[_Data]) -> Risk | None:
    single = [each for each in data if _lacks_copies(view, each)]
    if not single:
        return None
    single.sort(key=lambda each: bool(each.group.backed_up_at))  # a total loss is named first
    cost = "the writes since the last backup" if single[0].group.backed_up_at else "that data"
    if single[0].group.backed_up_at and databases.log_backups(view, single[0].group):
        cost = "the commits of the last minute"
    title = f"{_volumes(single, 'is', 'are')} on one disk only, whose loss costs {cost}"
    if any(map(_postgres_of, single)):
        title += f"; with {labels.DATABASE.name}=postgres and a copy, PostgreSQL loses no commit"
    return Risk(kind=RiskKind.ONE_DISK, title=title, advice=_copy_advice(view, single))


def _postgres_of(data: _Data) -> Service | None:
    """The service that seems to run PostgreSQL on these volumes, without a database label."""
    if labels.DATABASE.name in data.labels:
        return None
    owners = (owner for owner in data.owners if not owner.spec.is_job)
    return next((o for o in owners if looks_like_postgres(o.spec.task_template.container)), None)


def _lacks_copies(view: StoreView, data: _Data) -> bool:
    if labels.COPIES.name in data.labels:
        return False  # 1 is a choice, and a copy that is missing is a problem
    if budgets.MIN_AVAILABLE.name in data.labels:
        return False  # members copy their data themselves, and must not start from an old copy
    return not settings.is_lost(view, data.group.primary)  # that is a problem already


def _copy_advice(view: StoreView, single: Sequence[_Data]) -> str:
    """The advice for data that is on a single disk.

    Copies are advised only where one could take over, since they would otherwise be listed as a
    problem.
    """
    for data in single[:_NAMED]:  # to try all volumes on all nodes would hold up the daemon
        if not data.group.anchor and any(_could_have_copy(view, data, n) for n in view.nodes()):
            return _set_copies(view, data, 2)
    data = single[0]
    owner = data.owners[0]
    pins = labels.pinning_constraints(owner.spec)
    has_folders = any(m.type in {"", "bind"} for m in owner.spec.task_template.container.mounts)
    # Without its constraint, such a service could start on a node that lacks its folders.
    if data.group.anchor or (pins and has_folders):
        choice = _set_copies(view, data, 1)
        return f"only backups help a service that needs its node's folders; to accept it: {choice}"
    if pins and len(view.nodes()) > 1:
        return _update(owner, constraint_removal(pins[0]))
    return "a second node that suits the service, with swarmlet node add USER@HOST"


def _set_copies(view: StoreView, data: _Data, copies: int) -> str:
    values: dict[Label[Any], str] = {labels.COPIES: str(copies)}
    if copies > 1 and (postgres := _postgres_of(data)):
        return _update(postgres, label_change({labels.DATABASE: "postgres"} | values))
    return _update(data.owners[0], _with_policy(view, data, values))


def _could_have_copy(view: StoreView, data: _Data, node: Node) -> bool:
    if node.id == data.group.primary or not settings.can_receive(view, data.group, node):
        return False
    if architectures.exclusion(view, data.group, data.services, node):
        return False
    return not settings.service_exclusions(view, data.group, node)


def _unmanaged(view: StoreView, found: Sequence[tuple[Service, Mount]]) -> Risk | None:
    if not found:
        return None
    names = [f"{mount.source} of {service.spec.name}" for service, mount in found]
    title = f"swarmlet neither copies nor backs up {name_first(names, _NAMED)}"
    return Risk(kind=RiskKind.UNMANAGED_DATA, title=title, advice=_managing_advice(view, found))


def _anonymous_data(found: Sequence[AnonymousFiles]) -> Risk | None:
    if not found:
        return None
    names = list(dict.fromkeys(f"{each.path} of {each.service}" for each in found))
    return Risk(
        kind=RiskKind.ANONYMOUS_DATA,
        title=f"the files in {name_first(names, _NAMED)} are lost when their container is replaced",
        advice=f"save them, and mount a named volume there: {found[0].saving_command}",
    )


def _loose_journal(found: Sequence[LooseJournal]) -> Risk | None:
    if not found:
        return None
    title = found[0].danger
    names = list(dict.fromkeys(f"{each.path} of {each.service}" for each in found))
    if others := names[1:]:
        title += f"; the same goes for {name_first(others, _NAMED)}"
    return Risk(kind=RiskKind.LOOSE_JOURNAL, title=title, advice=found[0].advice)


def _may_matter(service: Service) -> bool:
    """Whether a service's data should be protected: it is no job, and has not opted out.

    What a job writes is usually a dump of other data.
    """
    spec = service.spec
    has_opted_out = labels.is_opted_out(spec.labels) or labels.wants_no_backup(spec.labels)
    return not (spec.is_job or has_opted_out)


def _managing_advice(view: StoreView, found: Sequence[tuple[Service, Mount]]) -> str:
    for service, mount in found:
        # With a policy, all tasks that have one name for their volumes would get one of them.
        is_own = mount.source in labels.exclusive_sources(service.spec)
        is_shared = service.spec.is_global or view.volumes.get(mount.source) is not None
        if is_own and not is_shared and labels.is_stable(mount.source):
            return _update(service, label_change({labels.POLICY: "stay"}))
    advice = "keep it in a named volume of a service with one replica"
    service, _ = found[0]
    if volumes.policy_of(view, service) or view.volumes.related(service.id):
        return advice  # to opt out would also end the backups of its managed volumes
    opt_out = _update(service, label_change({labels.REPOSITORY: labels.NO_BACKUP}))
    return f"{advice}; if it needs no backup: {opt_out}"


# --- access ---------------------------------------------------------------------------------------


def _locked_out(
    view: StoreView, stack: str, data: Sequence[_Data], *, is_admin: bool
) -> Risk | None:
    """The risk that a stack's deployers cannot release a fix, because its data is on a manager.

    This begins with the cluster's first worker, a move or a failover, and not with a change of the
    stack. So no deployment warns of it, and only the deployers would see their refusal.
    """
    on_managers = [each for each in data if confinement.is_manager(view.node(each.group.primary))]
    if not on_managers or not has_deployer(view, stack):
        return None
    barred = [
        each
        for each in on_managers
        if any(verdict.is_barred_by_its_data(view, service) for service in each.services)
    ]
    if not barred:
        return None
    title = (
        f"the deployers of {stack} cannot deploy it: their tasks must run on workers, but "
        f"{_volumes(barred, 'is', 'are')} on a manager"
    )
    advice = (
        f"move the data to a worker: swarmlet volume move {barred[0].group.id} NODE; or allow "
        f"managers: {command_to_allow_managers(stack)}"
    )
    if not is_admin:
        advice = f"ask an admin to {advice}"
    return Risk(kind=RiskKind.LOCKED_OUT, title=title, advice=advice)
