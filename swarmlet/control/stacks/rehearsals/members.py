"""Chooses the services of a rehearsal's copy, from the plan that production would get."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarmlet.control.access.confinement import avoids_managers, needs_workers
from swarmlet.control.images import logins
from swarmlet.model.dependencies import Dependency, dependencies_in, reachable
from swarmlet.model.objects import Service
from swarmlet.model.schedules.labels import has_schedule, schedule_policy
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_plans import Plan, PlanStep, StepAction
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView


class Original(NamedTuple):
    """A service as production would have it after the deployment."""

    spec: ServiceSpec
    #: None if the deployment would create it.
    present: Service | None
    registry_auth: str
    #: The other originals that it waits for.
    after: tuple[Dependency, ...]
    needs_worker: bool


def choose(view: StoreView, stack: str, plan: Plan) -> dict[str, Original]:
    """The services that a plan would run, and those that they depend on, in the plan's order."""
    steps = {step.service: step for step in plan.steps}
    found = {}
    for step in plan.steps:
        if step.action is StepAction.RUN and (original := _of_step(view, stack, plan, step)):
            found[step.service] = original
    # The plan takes these for granted, as after ``up --no-deps``. The copy must start them too.
    others = {
        service.spec.name: _as_it_is(view, service)
        for service in stack_services(view, stack)
        if service.spec.name not in steps and not is_stopped(view, service)
        if not (service.spec.is_job or _runs_by_schedule(service.spec))
    }
    known = others | found

    def needed_by(name: str) -> Iterator[str]:
        original = known[name]
        sidecars = sidecars_of(view, original.present)
        partners = (main_name(original.spec), *(sidecar.spec.name for sidecar in sidecars))
        needs = (need.service for need in dependencies_in(original.spec.labels))
        return (other for other in (*partners, *needs) if other in known)

    chosen = {name: others[name] for name in sorted(reachable(found, needed_by)) if name in others}
    chosen |= found
    has_main = {"", *chosen}
    return _in_order({n: each for n, each in chosen.items() if main_name(each.spec) in has_main})


def left_out(view: StoreView, stack: str, plan: Plan, chosen: Mapping[str, Original]) -> list[str]:
    """The services that production would go on running or scheduling, and that the copy lacks."""
    removed = {step.service for step in plan.steps if step.action is StepAction.REMOVE}
    specs = {s.spec.name: s.spec for s in stack_services(view, stack) if not is_stopped(view, s)}
    specs |= {step.service: spec for step in plan.steps if (spec := decode_spec(step.spec))}
    lines = []
    for name in sorted(specs.keys() - chosen.keys() - removed):
        if _runs_by_schedule(specs[name]):
            lines.append(f"{name}: the whole job, since it has a schedule")
        elif not specs[name].is_job:
            lines.append(f"{name}: the whole service, which is no part of this deployment")
    return lines


def _of_step(view: StoreView, stack: str, plan: Plan, step: PlanStep) -> Original | None:
    """A step's service; None for a job that the deployment would not run."""
    present = view.service(step.service_id)
    spec = decode_spec(step.spec) or (present.spec if present else None)
    if spec is None or stack_of(spec) != stack:
        return None
    if _runs_by_schedule(spec) or (spec.is_job and not (step.writes or step.starts)):
        return None
    login = step.registry_auth
    if (
        present
        and not login
        and logins.keeps_login(present.spec, spec, by_deployer=plan.by_deployer)
    ):
        login = present.registry_auth
    is_by_deployer = plan.by_deployer and step.writes
    needs_worker = needs_workers(view, present) or (is_by_deployer and avoids_managers(view, stack))
    return Original(spec, present, login, step.after, needs_worker)


def _runs_by_schedule(spec: ServiceSpec) -> bool:
    """Whether a service has tasks only at its times. Without its labels, a copy would run now."""
    if spec.is_job:
        return has_schedule(spec.labels)
    policy = schedule_policy(spec)
    return policy is not None and not policy.restarts


def _as_it_is(view: StoreView, service: Service) -> Original:
    return Original(service.spec, service, service.registry_auth, (), needs_workers(view, service))


def _in_order(chosen: Mapping[str, Original]) -> dict[str, Original]:
    """Let each service wait as in the plan, and for those of its ``depends_on`` outside of it."""
    after = {
        name: [need for need in each.after if need.service in chosen]
        for name, each in chosen.items()
    }

    def awaited_by(name: str) -> Iterator[str]:
        return (need.service for need in after[name])

    for name, each in chosen.items():
        for need in dependencies_in(each.spec.labels):
            if need.service not in chosen or need.service in awaited_by(name):
                continue
            # Labels from different deployments may form a cycle, in which nothing would start.
            if name not in reachable([need.service], awaited_by):
                after[name].append(need)
    return {name: each._replace(after=tuple(after[name])) for name, each in chosen.items()}
