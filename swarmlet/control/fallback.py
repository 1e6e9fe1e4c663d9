"""A service's fallback: the version that worked before an update, and the slots that keep it.

While an update is paused, or none of its tasks has come up, a task that is added, moved or replaced
for another reason than the update gets the old version. A slot that was already updated keeps the
new version, until the user rolls back. But if the update pauses before that version has run in a
slot, the slot gets the old one again.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.autoscaling.sleepers import may_group_sleep
from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.filters import is_eligible
from swarmlet.control.outcomes import incidents, trial
from swarmlet.control.task_template import TaskTemplate, has_same_endpoint, makes_same_containers
from swarmlet.control.volumes.other_writers import rollback_holder
from swarmlet.model.objects import EvictionState, Fallback, Service, Task, TaskCause, TaskState
from swarmlet.model.serving import is_optional
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView

#: A larger spec is not kept: with the present and the previous one it must fit into a log entry.
MAX_BYTES: Final = 200 * 1024


def with_fallback(
    view: StoreView, old: Service, new: Service, now: Instant, *, has_failed: bool = False
) -> Service:
    """The updated or rolled back service ``new``, with the last working version as its fallback.

    With ``has_failed``, the version of ``old`` itself cannot be the fallback.
    """
    status = new.update_status
    if status is None or not status.state.in_progress:
        return new
    if new.spec.is_job:
        return new  # its update starts a new execution, and no old task is to go on
    earlier = old.update_status.fallback if old.update_status else None
    if new.release:
        # A release needs no fallback: it keeps the previous spec running as its stable version.
        # But after a paused update that spec is the broken one.
        if earlier is not None and _working_version(view, old, now) is earlier:
            return _released_beside(new, earlier)
        return new
    working = earlier if has_failed else _working_version(view, old.stable, now)
    fallback = _usable_fallback(view, working, old, new) if working else None
    return replace(new, update_status=replace(status, fallback=fallback))


def _usable_fallback(
    view: StoreView, working: Fallback, old: Service, new: Service
) -> Fallback | None:
    """Adapt the last working version to run during the update to ``new``; None if it cannot."""
    if makes_same_containers(working.spec, new.spec):
        return None  # the update leads to that very version, so there is no other to keep
    if _is_too_large(working):
        return None  # the update would not fit into a log entry, and be refused
    if main_name(working.spec) != main_name(new.spec):
        return None  # its tasks would run in the wrong network namespace, such as outside a VPN
    if has_same_endpoint(working.spec, new.spec):
        return working
    # Every new task gets the service's present ports and networks. So it differs from the tasks
    # that worked, and needs a version number of its own. All versions up to that number count as
    # old, which would include a failed one in between.
    is_latest = working.spec_version == old.spec_version
    has_free_number = old.spec_version < view.index
    if is_latest and has_free_number:
        return _with_endpoint(working, new.spec, view.index)
    return None


def _released_beside(service: Service, working: Fallback) -> Service:
    """If a canary release starts, run its canaries beside the last version that worked."""
    status = service.update_status
    previous = service.previous_spec
    if not (status and status.release and previous and has_same_endpoint(working.spec, previous)):
        return service
    release = replace(status.release, stable_version=working.spec_version)
    return replace(
        service,
        previous_spec=replace(working.spec, mode=previous.mode),
        previous_registry_auth=working.registry_auth,
        update_status=replace(status, release=release, fallback=None),
    )


def _is_too_large(fallback: Fallback) -> bool:
    return len(msgspec.msgpack.encode(fallback.spec)) > MAX_BYTES


def with_working_predecessor(service: Service) -> Service:
    """Make the fallback the service's previous spec, so that a rollback skips a failed version."""
    old = service.fallback
    previous = service.previous_spec
    if old is None or previous is None or makes_same_containers(old.spec, previous):
        return service
    spec = replace(old.spec, mode=previous.mode)
    return replace(service, previous_spec=spec, previous_registry_auth=old.registry_auth)


def _with_endpoint(fallback: Fallback, spec: ServiceSpec, version: int) -> Fallback:
    """Copy the last working version with a new number and the ports and networks of ``spec``."""
    template = replace(fallback.spec.task_template, networks=spec.effective_networks)
    adapted = replace(
        fallback.spec, task_template=template, networks=(), endpoint_spec=spec.endpoint_spec
    )
    return replace(fallback, spec=adapted, spec_version=version)


def _working_version(view: StoreView, service: Service, now: Instant) -> Fallback | None:
    status = service.update_status
    earlier = status.fallback if status else None
    tasks = view.active_tasks(service.id)
    if earlier and any(task.spec_version <= earlier.spec_version for task in tasks):
        return earlier
    template = TaskTemplate(view, service)
    own = list(filter(template.is_up_to_date, view.tasks_of_service(service.id)))
    if service.has_open_update:  # its version is unproven
        works = any(_is_steady(view, service, task, now) for task in own)
    else:
        has_run = may_group_sleep(view, service) or any(task.running_at for task in own)
        works = has_run and not _keeps_failing(view, service, own, now)
    return Fallback(service.spec, service.spec_version, service.registry_auth) if works else earlier


def _keeps_failing(
    view: StoreView, service: Service, tasks: Collection[Task], now: Instant
) -> bool:
    """Whether these tasks are in a crash loop: repeated failures, and no task runs steadily."""
    if any(_is_steady(view, service, task, now) for task in tasks):
        return False
    return any(_follows_crashes(view, service, task) for task in tasks)


def _is_steady(view: StoreView, service: Service, task: Task, now: Instant) -> bool:
    if not task.is_active or task.status.state is not TaskState.RUNNING:
        return False
    return now - task.up_since >= trial.FIRST_MINUTE or not _follows_crashes(view, service, task)


def _follows_crashes(view: StoreView, service: Service, task: Task) -> bool:
    incident = incidents.before(view, service, task)
    return incident is not None and incident.streak > 1


def available(view: StoreView, service: Service) -> Service | None:
    """The service as it was before its unfinished update; None if that cannot start again."""
    fallback = service.fallback
    return None if fallback is None or _obstacle(view, service, fallback.spec) else fallback


def _obstacle(view: StoreView, service: Service, earlier: ServiceSpec) -> str:
    """Why a service's earlier version cannot start again; "" if it can."""
    if not has_files(view, earlier):
        return "a secret or config of it is gone"
    holder = rollback_holder(view, service, earlier)
    return holder.message if holder else ""


def has_files(view: StoreView, spec: ServiceSpec) -> bool:
    """Whether all secrets and configs of a spec still exist."""
    container = spec.task_template.container
    has_secrets = all(view.secrets.get(file.secret_id) for file in container.secrets)
    return has_secrets and all(view.configs.get(file.config_id) for file in container.configs)


def kept_by_moves(view: StoreView, service: Service) -> Service | None:
    """The last working version, while an update is paused or none of its tasks runs."""
    old = available(view, service)
    if old is None or service.is_paused:
        return old
    new_tasks = (task for task in view.active_tasks(old.id) if task.spec_version > old.spec_version)
    new_version_runs = any(task.status.state is TaskState.RUNNING for task in new_tasks)
    return None if new_version_runs else old


def last_started(view: StoreView, service: Service) -> Service:
    """The version that has written a service's data: the old one, until a new task has started."""
    old = service.fallback
    if old is None or not any(view.active_tasks(service.id)):
        return service  # a user deploys an image without replicas in order to restore with it
    new_tasks = (t for t in view.tasks_of_service(service.id) if t.spec_version > old.spec_version)
    return service if any(map(_may_have_started, new_tasks)) else old


def version_after_move(service: Service, kept: Service | None, task: Task) -> int:
    """The spec version that a moving task's successor gets.

    ``kept`` is the result of :func:`kept_by_moves`.
    """
    if kept is not None and task.spec_version <= kept.spec_version:
        # Otherwise a drain would spread the version of a failed or untried update.
        return kept.spec_version
    return service.stable.spec_version


def last_old_task(fallback: Service, tasks: Iterable[Task]) -> Task | None:
    """A slot's active task of the version from before the update, or else its last such task."""
    old = (
        t for t in tasks if t.spec_version <= fallback.spec_version and t.desired < TaskState.REMOVE
    )
    return max(old, key=lambda task: (task.is_active, task.version, task.id), default=None)


def newest_old_task(fallback: Service, tasks: Iterable[Task]) -> Task | None:
    """The task of the old version that was created last in a slot."""
    old = (task for task in tasks if task.spec_version <= fallback.spec_version)
    return max(old, key=lambda task: (task.created_at, not task.running_at, task.id), default=None)


def is_taken(view: StoreView, fallback: Service, tasks: list[Task]) -> bool:
    """Whether a slot stays on the new version: the update stopped its old task or used its data.

    Nothing records who stopped a task, so the other causes are ruled out one by one. After any of
    them the slot gets the old version again, or a bad update would cost replicas that it never
    reached.
    """
    last_old = last_old_task(fallback, tasks)
    # The new version may have migrated the data, and the old one could fail on it or damage it.
    has_data = has_local_data(fallback.spec.task_template, fallback.spec.labels)
    new_tasks = (task for task in tasks if task.spec_version > fallback.spec_version)
    started_new = list(filter(_may_have_started, new_tasks))
    # So may one that need not serve to do its work, in the database of another service.
    has_data = has_data or any(is_optional(task.spec) for task in started_new)

    if last_old is None or not (last_old.is_active or last_old.running_at):
        # The update has stopped nothing that ran; the slot may have been added meanwhile.
        return has_data and bool(started_new)
    if last_old.is_active:
        return False
    if restart.ended_by_itself(last_old):
        return False
    eviction = last_old.eviction
    if eviction is not None and eviction.state in {EvictionState.STARTED, EvictionState.DONE}:
        return False  # a drain, a rebalance or a preemption has stopped it
    for task in started_new:
        # A new task has taken over. A later loss of the old task's node must not undo that.
        if (has_data or task.running_at) and _has_outlived(task, last_old):
            return True
    # If its node could still run it, only the update is left as the cause.
    node = view.node(last_old.node_id)
    return node is not None and keeps_tasks(node) and is_eligible(last_old.spec, node)


def last_that_ran(fallback: Service, tasks: Iterable[Task]) -> Task | None:
    """A slot's latest task of the new version that came up, or may have changed its data."""
    new = [task for task in tasks if task.spec_version > fallback.spec_version]
    mounts = fallback.spec.task_template.container.mounts
    writes = any(mount.type != "tmpfs" and not mount.read_only for mount in mounts)
    if writes or any(is_optional(task.spec) for task in new):
        ran = list(filter(_may_have_started, new))
    else:
        ran = [task for task in new if task.running_at]
    return max(ran, key=lambda task: (task.created_at, task.id), default=None)


def _has_outlived(task: Task, other: Task) -> bool:
    return task.is_active or 0 < other.ended_at <= (task.ended_at or other.ended_at)


def _may_have_started(task: Task) -> bool:
    """Whether a task has had a process, or its node may be starting one now."""
    status = task.status
    if task.running_at:
        return True
    if status.state is TaskState.REJECTED or status.cause is TaskCause.NOT_STARTED:
        return False
    if status.state is TaskState.SHUTDOWN:
        return status.container is not None and status.container.exit_code is not None
    if status.state is TaskState.READY:
        return task.desired is TaskState.RUNNING
    return status.state >= TaskState.STARTING


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about the version that tasks keep during a paused update."""
    if not (service.is_paused and service.fallback):
        return
    if obstacle := _obstacle(view, service, service.fallback.spec):
        yield f"the version that ran before cannot start again: {obstacle}"
    else:
        yield "while it is paused, tasks that it has not replaced keep the version that ran before"
