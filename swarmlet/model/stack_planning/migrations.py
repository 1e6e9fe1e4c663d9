"""Finds the services whose old version must not run while a job changes their data."""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.defaults import update_policy
from swarmlet.model.dependencies import Dependency, DependencyCondition, reachable
from swarmlet.model.releases import STEPS
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.updates import ServiceUpdate
from swarmlet.model.volumes.default_policy import is_single

_Services = Mapping[str, ServiceUpdate]
_Needs = Mapping[str, Sequence[Dependency]]


def migrations_of(name: str, services: _Services, after: _Needs) -> tuple[str, ...]:
    """The new, changed or unfinished jobs that a running service of a Compose file waits for."""
    service = services[name]
    if service.existing is None or service.existing.details.stopped or service.is_idle:
        return ()
    if not service.is_as_compose or service.spec.is_job or is_sidecar(service.spec):
        return ()
    if not after.get(name):
        return ()
    is_changed = _is_changed(service)

    def migrates(job: ServiceUpdate) -> bool:
        # After a failed try the job has its new spec, while its work and the old program remain.
        is_tried_again = job.is_unfinished and job.needs_write and is_changed
        return is_tried_again or _is_changed(job)

    def needed_by(waiting: str) -> Iterator[str]:
        return (need.service for need in after.get(waiting, ()))

    # A worker often names only the web server, and its old version must not run meanwhile either.
    # A proxy that stays as it is can go on.
    chain = reachable([name], needed_by) if is_changed else [name]
    jobs = {job for waiting in chain for job in _awaited_jobs(waiting, services, after)}
    return tuple(sorted(job for job in jobs if migrates(services[job])))


def _awaited_jobs(name: str, services: _Services, after: _Needs) -> list[str]:
    """The jobs that must complete before a service, and those that must before them."""

    def jobs_before(waiting: str) -> Iterator[str]:
        for need in after.get(waiting, ()):
            job = services.get(need.service)
            is_awaited = need.condition is DependencyCondition.COMPLETED
            if is_awaited and job is not None and job.spec.is_job and not job.is_idle:
                yield need.service

    return reachable(jobs_before(name), jobs_before)


def _is_changed(service: ServiceUpdate) -> bool:
    """Whether a service is new or its tasks change, apart from a forced or repeated run."""
    if service.existing is None or service.is_unbuilt:
        return True
    return service._replace(is_forced=False, reruns=False).gets_new_tasks


def reason_to_serve(spec: ServiceSpec) -> str:
    """The setting which shows that a service must stay up during a deployment; else ""."""
    if not is_single(spec):
        return "several replicas"
    if update_policy(spec.update_config).start_first:
        return "order: start-first"
    if STEPS.name in spec.labels:
        return "a release in steps"
    return "a budget" if MIN_AVAILABLE.name in spec.labels else ""
