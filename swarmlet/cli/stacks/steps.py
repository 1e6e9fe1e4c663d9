"""Turns what a deployment changes into the steps of a plan. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.cli.service import registry
from swarmlet.cli.stacks.changes import DesiredService, replaces_tasks
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.treatments import Treatment
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import PlanRequest, StepRequest
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.defaults import update_policy
from swarmlet.model.dependencies import Dependency, DependencyCondition, reachable
from swarmlet.model.origins import Origin
from swarmlet.model.quantities import NANOS
from swarmlet.model.releases import STEPS
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.spec_diff import comparable
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import PlanKind, StepAction
from swarmlet.model.volumes.default_policy import follows_one_of, is_single


class StackChange(NamedTuple):
    """What a deployment does to a stack. Services go by their full names."""

    #: What the files ask of each service, and what it gets with its treatment.
    asked: dict[str, DesiredService]
    desired: dict[str, DesiredService]
    after: Mapping[str, Sequence[Dependency]]
    #: The services that the files lack: those whose port or volume another needs, and the others.
    in_the_way: dict[str, EditableService]
    obsolete: dict[str, EditableService]
    atomic: bool
    #: The version of each service on which all this rests.
    seen: dict[str, int]
    origin: Origin | None = None
    service_origins: Mapping[str, Origin] = {}


def plan_request(change: StackChange, options: DeployOptions) -> PlanRequest:
    pruned = [*change.obsolete] if options.prune else []
    steps = [StepRequest(service=name, action=StepAction.REMOVE) for name in change.in_the_way]
    steps += (_step(change, name, options) for name in writing_order(change.desired))
    # A service that a rollback creates again may not find its data, so it outlasts the verdict.
    if not change.atomic:
        steps += (StepRequest(service=name, action=StepAction.REMOVE) for name in pruned)
    return PlanRequest(
        kind=options.kind,
        steps=tuple(steps),
        seen=change.seen,
        goal=options.goal,
        timeout=int((options.timeout or 0) * NANOS),
        is_default_timeout=options.is_default_timeout,
        atomic=change.atomic,
        origin=change.origin,
        service_origins=dict(change.service_origins),
        obsolete=tuple(pruned) if change.atomic else (),
        is_always_recorded=not options.is_brief,
        replaces=options.replaces,
    )


def writing_order(services: Mapping[str, DesiredService]) -> list[str]:
    """The order in which to create or update services that do not depend on each other."""
    specs = {name: service.spec for name, service in services.items()}
    # Replicas that have spread cannot join the node of a volume that they are to share.
    names = sorted(specs, key=lambda name: follows_one_of(specs[name], list(specs.values())))
    # Sidecars come first, so that their main tasks are placed with room for them.
    return sorted(names, key=lambda name: not is_sidecar(specs[name]))


def _step(change: StackChange, name: str, options: DeployOptions) -> StepRequest:
    service = change.desired[name]
    if service.existing is None:
        registry.pin_image(service.spec_json, service.digest)
    jobs = migrations_of(change, name) if options.kind is PlanKind.DEPLOYMENT else []
    treatment = options.treatments.get(name, Treatment.UPDATE)
    return StepRequest(
        service=name,
        action=StepAction.IDLE if service.is_idle else StepAction.RUN,
        after=tuple(change.after.get(name, ())),
        stops_for=tuple(jobs) if jobs and not reason_to_serve(service.spec) else (),
        spec=service.spec_json if service.existing is None else service.changed,
        reruns_if_ended=service.is_as_compose,
        keeps_settings=service.existing is not None and treatment.keeps_settings,
        registry_auth=next(iter(service.headers.values()), ""),
    )


def migrations_of(change: StackChange, name: str) -> list[str]:
    """The new, changed or unfinished jobs that a running service of a Compose file waits for."""
    service = change.desired[name]
    if service.existing is None or service.existing.details.stopped or service.is_idle:
        return []
    if not service.is_as_compose or service.spec.is_job or is_sidecar(service.spec):
        return []

    def migrates(job: DesiredService) -> bool:
        # After a failed try the job has its new spec, while its work and the old program remain.
        is_tried_again = job.is_unfinished and job.needs_write and _is_changed(service)
        return is_tried_again or _is_changed(job)

    def needed_by(waiting: str) -> Iterator[str]:
        return (need.service for need in change.after.get(waiting, ()))

    # A worker often names only the web server, and its old version must not run meanwhile either.
    # A proxy that stays as it is can go on.
    chain = reachable([name], needed_by) if _is_changed(service) else [name]
    jobs = {job for waiting in chain for job in _awaited_jobs(change, waiting)}
    return sorted(job for job in jobs if migrates(change.desired[job]))


def _awaited_jobs(change: StackChange, name: str) -> list[str]:
    """The jobs that must complete before a service, and those that must before them."""

    def jobs_before(waiting: str) -> Iterator[str]:
        for need in change.after.get(waiting, ()):
            job = change.desired.get(need.service)
            is_awaited = need.condition is DependencyCondition.COMPLETED
            if is_awaited and job is not None and job.spec.is_job and not job.is_idle:
                yield need.service

    return reachable(jobs_before(name), jobs_before)


def _is_changed(service: DesiredService) -> bool:
    """Whether a service is new or its tasks change, apart from a forced or repeated run."""
    if service.existing is None or service.is_unbuilt:
        return True
    changed = service._replace(is_forced=False, reruns=False).changed
    return changed is not None and replaces_tasks(comparable(service.existing.spec_json), changed)


def reason_to_serve(spec: ServiceSpec) -> str:
    """The setting which shows that a service must stay up during a deployment; else ""."""
    if not is_single(spec):
        return "several replicas"
    if update_policy(spec.update_config).start_first:
        return "order: start-first"
    if STEPS.name in spec.labels:
        return "a release in steps"
    return "a budget" if MIN_AVAILABLE.name in spec.labels else ""


def describe_migrations(change: StackChange) -> Iterator[str]:
    """A line for each service that waits for a changed job: whether it stops for that."""
    for name, service in change.desired.items():
        if jobs := ", ".join(migrations_of(change, name)):
            if reason := reason_to_serve(service.spec):
                yield f"service {name}  serves with its old version during {jobs}: it has {reason}"
            else:
                yield f"service {name}  stops before {jobs}, and starts after it"
