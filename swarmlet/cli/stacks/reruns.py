"""Which unchanged services of a Compose file get new tasks, as at ``docker compose up``."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.service.convergence import ServiceProgress, fetch_all_progress
from swarmlet.cli.stacks.changes import DesiredService, replaces_tasks
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.dependencies import Dependency
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.service_health import ServiceState, SlotProblemCause
from swarmlet.model.spec_diff import comparable
from swarmlet.model.volumes.writers import Writer, written_mounts

_FINAL: Final = (SlotProblemCause.ENDED, SlotProblemCause.FAILED)


def with_reruns(
    app: App,
    services: Mapping[str, DesiredService],
    after: Mapping[str, Sequence[Dependency]],
    jobs_run: Collection[str],
) -> dict[str, DesiredService]:
    """Mark the services to run again: those that have ended, or that restart with another.

    ``jobs_run`` have run while the command waited for its turn. Only a change runs them again.
    """
    existing = {
        name: service.existing.details.id
        for name, service in services.items()
        if service.existing is not None and service.is_as_compose and not service.is_idle
    }
    replaced = {name for name in existing if gets_new_tasks(services[name])}
    jobs = {name for name in existing if is_unscheduled_job(services[name].spec)}
    forced_jobs = {name for name in jobs if services[name].is_forced}
    asked = [name for name in existing if name not in replaced or name in forced_jobs]
    result = dict(services)
    fetched = fetch_all_progress(app.client, [existing[name] for name in asked])
    for name, (_, status) in zip(asked, fetched, strict=True):
        if name in jobs and status.health.state != ServiceState.COMPLETE:
            result[name] = result[name]._replace(is_unfinished=True)
        if name in replaced:
            continue
        follows = any(need.restart and need.service in replaced for need in after.get(name, ()))
        if follows and not status.scheduled:
            result[name] = result[name]._replace(is_forced=True)
        else:
            result[name] = result[name]._replace(reruns=_reruns(status))
    for name in result.keys() & jobs_run:
        result[name] = result[name]._replace(reruns=False)
    return result


def ended_writers(
    app: App, existing: Mapping[str, EditableService], in_hand: Collection[str]
) -> set[str]:
    """The writers of volumes that have exited for good, and that this command does not rerun."""
    ids = {
        name: service.details.id
        for name, service in existing.items()
        if name not in in_hand and written_mounts(Writer.of(service.details.spec))
    }
    fetched = fetch_all_progress(app.client, list(ids.values())) if ids else []
    return {
        name
        for name, (_, status) in zip(ids, fetched, strict=True)
        if has_final_exit(status) and not status.running
    }


def gets_new_tasks(service: DesiredService) -> bool:
    changed = service.changed
    if changed is None or service.existing is None:
        return False
    return replaces_tasks(comparable(service.existing.spec_json), changed)


def _reruns(status: ServiceProgress) -> bool | None:
    if not status.job:
        return has_final_exit(status) or None
    # The command is often repeated after a timeout, which must not cut a migration short.
    is_at_work = status.health.state == ServiceState.RUNNING or "starting" in status.others
    return False if is_at_work else None


def has_final_exit(status: ServiceProgress) -> bool:
    """Whether a task has ended, and its restart policy starts no other."""
    return any(reason.cause in _FINAL for reason in status.health.reasons)
