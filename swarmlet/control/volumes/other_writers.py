"""Finds the cluster's other writers of the volumes that a service is about to get.

:func:`swarmlet.model.volumes.writers.clash` decides which of them matter.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.access.roles import Caller
from swarmlet.model.objects import Service, Task
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.stack_dialect import service_command
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.default_policy import is_single, most_replicas
from swarmlet.model.volumes.labels import exclusive_sources, is_opted_out
from swarmlet.model.volumes.writers import Clash, Writer
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_HARM: Final = "a database allows only one writer"

#: The specs that the same command gives to services, by name; None for one that it removes.
_Planned = Mapping[str, ServiceSpec | None]


class Holder(NamedTuple):
    """A service that writes a volume, or does when it wakes."""

    service: Service
    clash: Clash

    @property
    def message(self) -> str:
        return f"{self.service.spec.name} has taken over volume {self.clash.volume}"

    @property
    def advice(self) -> str:
        return f"first run {service_command(self.service.spec, 'stop')}"


def writes(task: Task, name: str) -> bool:
    """Whether a task mounts a volume writable."""
    mounts = task.spec.container.mounts
    return any(mount.source == name and not mount.read_only for mount in mounts)


def have_overlapped(one: Task, other: Task) -> bool:
    """Whether neither of two tasks ended before the other began to run."""
    pairs = ((one, other), (other, one))
    return not any(0 < first.ended_at <= second.running_at for first, second in pairs)


def task_writer(service: Service, task: Task) -> Writer:
    """A task with the record of its own version, as its node sees it."""
    old = service.fallback
    version = old if old and task.spec_version <= old.spec_version else service
    mounts = () if service.spec.is_job else task.spec.container.mounts
    return Writer(service.spec.name, version.spec.labels, mounts)


def _holders(
    view: StoreView, writer: Writer, services: Iterable[Service], planned: _Planned
) -> Iterator[Holder]:
    if not writers.written_mounts(writer):
        return
    for service in sorted(services, key=lambda service: service.spec.name):
        spec = planned.get(service.spec.name, service.spec)
        if spec and spec.task_template.container.mounts and not is_stopped(view, service):
            if found := writers.clash(writer, writers.active(spec)):
                yield Holder(service, found)


def _holders_with_tasks(view: StoreView, writer: Writer) -> Iterator[Holder]:
    """The holders that the index of volumes knows, so that a dashboard need not try each pair."""
    idents = {ident for mount in writer.mounts for ident in view.volumes.service_ids(mount.source)}
    return _holders(view, writer, filter(None, map(view.service, idents)), {})


# --- rollbacks ----------------------------------------------------------------------------------


def rollback_holder(
    view: StoreView, service: Service | None, earlier: ServiceSpec, planned: _Planned | None = None
) -> Holder | None:
    """A service beside which a rollback to the ``earlier`` spec must not put another.

    Nobody writes a file for a rollback, so it brings together only what was together before.
    ``service`` is None if it has been removed. ``planned`` is given for the rollback of a stack.
    """
    returning = writers.joined(service.spec if service else None, earlier)
    for holder in _holders(view, returning, view.services(), planned or {}):
        is_of_version = planned is not None and stack_of(holder.service.spec) == stack_of(earlier)
        were_together = is_of_version or _have_run_together(view, service, holder)
        if holder.clash.is_forbidden or not were_together:
            return holder
    return None


def _have_run_together(view: StoreView, service: Service | None, holder: Holder) -> bool:
    """Whether tasks of two services have had the volume at the same time."""

    def runs(ident: str) -> list[Task]:
        tasks = view.tasks_of_service(ident)
        return [task for task in tasks if task.running_at and writes(task, holder.clash.volume)]

    pairs = product(runs(service.id) if service else (), runs(holder.service.id))
    return any(have_overlapped(own, other) for own, other in pairs)


def require_free_for_rollback(view: StoreView, service: Service, earlier: ServiceSpec) -> None:
    """Raise FailedPrecondition if one service's rollback would give a volume a second writer."""
    if holder := rollback_holder(view, service, earlier):
        raise FailedPrecondition(
            f"{holder.message}, which the earlier version of {earlier.name} writes; "
            "nothing was changed",
            advice=holder.advice,
        )


# --- new specs ----------------------------------------------------------------------------------


def as_storable(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """A spec without its record of sharers while an older manager would refuse it to a deployer."""
    if writers.SHARES.name not in spec.labels or view.supports(writers.SHARES):
        return spec
    return replace(spec, labels={k: v for k, v in spec.labels.items() if k != writers.SHARES.name})


def require_one_owner(
    view: StoreView, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None
) -> None:
    """Raise FailedPrecondition if a second stack's file would take a volume as its own.

    That happens when a file with a fixed ``name`` for its volume is deployed under another name.
    """
    for holder in _other_owners(view, spec, before):
        raise _second_owner(caller, spec, holder)


def require_free_for_start(
    view: StoreView, caller: Caller, service: Service, spec: ServiceSpec
) -> None:
    """Raise FailedPrecondition if another stack has taken the volume of a stopped service.

    ``spec`` is the one with which it is to start.
    """
    for holder in _other_owners(view, spec, None):
        # Stacks that have shared a volume since an earlier release must be able to start again.
        if not _have_run_together(view, service, holder):
            raise _second_owner(caller, spec, holder)


def _other_owners(
    view: StoreView, spec: ServiceSpec, before: ServiceSpec | None
) -> Iterator[Holder]:
    for holder in _holders_with_tasks(view, writers.joined(before, spec)):
        other = holder.service.spec
        volume = holder.clash.volume
        if stack_of(other) != stack_of(spec) and _owns(spec, volume) and _owns(other, volume):
            yield holder


def _second_owner(caller: Caller, spec: ServiceSpec, holder: Holder) -> FailedPrecondition:
    other = holder.service.spec
    name = other.name if caller.sees(other.labels) else "one of its services"
    return FailedPrecondition(
        f"{spec.name} would write to volume {holder.clash.volume}, which the file of another stack "
        f"has given to {name}",
        advice="give the volume another name, or stop that service; if both shall write "
        "to it, declare it with external: true",
    )


def _owns(spec: ServiceSpec, volume: str) -> bool:
    mounts = spec.task_template.container.mounts
    return any(mount.source == volume and writers.is_declared(mount) for mount in mounts)


def warnings_in_stack(
    view: StoreView, spec: ServiceSpec, before: ServiceSpec | None
) -> Iterator[str]:
    """Warn if a change by hand gives a volume a second writer in a stack without records.

    With records, the task waits and says why.
    """
    for holder in _holders_with_tasks(view, writers.joined(before, spec)):
        other = holder.service.spec
        if stack_of(spec) and stack_of(other) == stack_of(spec) and not holder.clash.is_forbidden:
            yield _also_writes(holder)


def _also_writes(holder: Holder) -> str:
    name = holder.service.spec.name
    return f"service {name} also writes to volume {holder.clash.volume}; {_HARM}"


def warnings(view: StoreView, spec: ServiceSpec, before: ServiceSpec | None) -> Iterator[str]:
    """Warn once if a change gives a volume a second writer that no stack file has asked for."""
    for holder in _holders_with_tasks(view, writers.joined(before, spec)):
        other = holder.service.spec
        is_one_stack = bool(stack_of(spec)) and stack_of(other) == stack_of(spec)
        is_one_group = bool(main_name(spec)) and main_name(other) == main_name(spec)
        # Within a stack, the two either come from one file, or one of them waits and says why.
        if not (is_one_stack or is_one_group):
            yield _also_writes(holder)
    if before and is_single(before) and most_replicas(spec) > 1 and not is_opted_out(spec.labels):
        lost = set(exclusive_sources(before)) - set(exclusive_sources(spec))
        mounted = {mount.source for mount in writers.written_mounts(Writer.of(spec))}
        for volume in sorted(lost & mounted):
            yield f"the replicas of {spec.name} on one node all write to volume {volume}; {_HARM}"
