"""Which unchanged services of a Compose file get new tasks, as at ``docker compose up``."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from swarmlet.model.dependencies import Dependency
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.service_health import HealthReport, ServiceState, SlotProblemCause
from swarmlet.model.stack_planning.updates import ServiceUpdate

_FINAL: Final = (SlotProblemCause.ENDED, SlotProblemCause.FAILED)


def with_reruns(
    services: Mapping[str, ServiceUpdate],
    after: Mapping[str, Sequence[Dependency]],
    jobs_run: Collection[str],
) -> dict[str, ServiceUpdate]:
    """Mark the services to run again: those that have ended, or that restart with another.

    ``jobs_run`` have run while the command waited for its turn. Only a change runs them again.
    """
    existing = {
        name: service.existing.details
        for name, service in services.items()
        if service.existing is not None and service.is_as_compose and not service.is_idle
    }
    replaced = {name for name in existing if services[name].gets_new_tasks}
    result = dict(services)
    for name, present in existing.items():
        service = services[name]
        health = present.health
        if is_unscheduled_job(service.spec) and health.state != ServiceState.COMPLETE:
            service = service._replace(is_unfinished=True)
        if name not in replaced:
            follows = any(need.restart and need.service in replaced for need in after[name])
            if follows and health.state != ServiceState.SCHEDULED:
                service = service._replace(is_forced=True)
            elif not (service.keeps_settings and _spares_replicas(health)):
                service = service._replace(reruns=_reruns(health, is_job=present.spec.is_job))
        result[name] = service
    for name in result.keys() & jobs_run:
        result[name] = result[name]._replace(reruns=False)
    return result


def _spares_replicas(health: HealthReport) -> bool:
    """Whether a paused update has left tasks running. A new run would give them its version."""
    return health.state == ServiceState.PAUSED and health.running_tasks > 0


def _reruns(health: HealthReport, *, is_job: bool) -> bool | None:
    if health.state in {ServiceState.SCHEDULED, ServiceState.STOPPED}:
        return None  # the start of a stopped one decides whether it had ended
    if not is_job:
        return has_final_exit(health) or None
    # The command is often repeated after a timeout, which must not cut a migration short.
    is_at_work = health.state == ServiceState.RUNNING or "starting" in health.other_tasks
    return False if is_at_work else None


def has_final_exit(health: HealthReport) -> bool:
    """Whether a task has ended, and its restart policy starts no other."""
    return any(reason.cause in _FINAL for reason in health.reasons)
