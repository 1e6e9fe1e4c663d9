"""Plans a deployment: compares the wanted specs with the services, and has their steps ordered.

The manager calls this. Only for a manager that is too old to do so does the command call it.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.errors import InvalidInput
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.plan_routes import PlanRequest, StepRequest
from swarmlet.model.api.wanted_stacks import (
    DeployRequest,
    PlannedStep,
    ServiceEffect,
    StackPlan,
    WantedService,
    WantedStack,
)
from swarmlet.model.dependencies import Dependency, dependencies_in
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.stack_planning.migrations import migrations_of, reason_to_serve
from swarmlet.model.stack_planning.planner import compute_plan
from swarmlet.model.stack_planning.reruns import has_final_exit, with_reruns
from swarmlet.model.stack_planning.running import Claim, RunningStack, ServiceTarget, WantedState
from swarmlet.model.stack_planning.sharers import SharedVolumes
from swarmlet.model.stack_planning.updates import ServiceUpdate, typed
from swarmlet.model.stack_plans import PlanKind, StepAction
from swarmlet.model.stacks import DEFAULT_TIMEOUT


class PlannedDeployment(NamedTuple):
    #: With the specs to write.
    steps: tuple[StepRequest, ...]
    #: As the API reports it.
    report: StackPlan
    services: Mapping[str, ServiceUpdate]

    def with_differences(self) -> tuple[PlannedStep, ...]:
        """The reported steps, each with the fields that it changes."""
        steps = []
        for step, reported in zip(self.steps, self.report.steps, strict=True):
            service = self.services.get(step.service)
            if service and service.existing and step.spec is not None:
                differences = diff_specs(comparable(service.existing.spec_json), step.spec)
                steps.append(replace(reported, differences=tuple(differences)))
            else:
                steps.append(reported)
        return tuple(steps)

    def as_request(self, asked: DeployRequest) -> PlanRequest:
        """The plan in the form in which it is admitted and begun."""
        is_default_timeout = asked.is_default_timeout
        if is_default_timeout is None:
            is_default_timeout = asked.timeout == DEFAULT_TIMEOUT
        return PlanRequest(
            kind=asked.kind,
            steps=self.steps,
            seen=asked.seen,
            asked_at=asked.asked_at,
            goal=asked.goal,
            timeout=asked.timeout,
            is_default_timeout=is_default_timeout,
            atomic=asked.atomic,
            origin=asked.origin,
            service_origins=asked.service_origins,
            obsolete=self.report.obsolete,
            is_always_recorded=asked.is_always_recorded,
            replaces=asked.replaces,
        )


def plan_deployment(
    wanted: WantedStack,
    running: RunningStack,
    existing: Mapping[str, EditableService],
    *,
    jobs_run: Collection[str] = (),
    records_sharers: bool = True,
) -> PlannedDeployment:
    """Plan the deployment of the ``wanted`` services over the ``existing`` ones, with their health.

    ``jobs_run`` have run while the command waited for its turn. Raises InvalidInput if the plan
    would stop halfway.
    """
    asked = {each.spec["Name"]: each for each in wanted.services}
    services = {name: _update_of(each, existing.get(name)) for name, each in asked.items()}
    after = {name: _needs_of(each, asked) for name, each in asked.items()}
    in_file = [*map(typed, wanted.left_out), *(typed(each.spec) for each in wanted.services)]
    volumes = SharedVolumes(in_file, running)
    if records_sharers:
        services = {name: volumes.with_record(service) for name, service in services.items()}
    services = with_reruns(services, after, jobs_run)

    targets = [
        ServiceTarget(volumes.judged_spec(service), _step(service, asked[name], after[name]))
        for name, service in services.items()
    ]
    dropped = sorted(running.services.keys() - asked.keys() - set(wanted.spared))
    state = WantedState(targets, dropped, prunes=wanted.prune, prunes_after_success=wanted.atomic)
    plan = compute_plan(_with_exits(running, existing, asked), state)
    _refuse(plan.unmet)

    ordered = {step.service: step.after for step in plan.steps}
    steps = []
    reported = []
    for step in plan.steps:
        report = _report(step, services.get(step.service))
        if wanted.kind is PlanKind.DEPLOYMENT and step.service in services:
            report = _with_migrations(report, services, ordered)
        steps.append(replace(step, stops_for=() if report.reason_to_serve else report.migrations))
        reported.append(report)
    orphans = () if wanted.prune else tuple(dropped)
    whole = StackPlan(steps=tuple(reported), obsolete=plan.obsolete, orphans=orphans)
    return PlannedDeployment(tuple(steps), whole, services)


def _with_exits(
    running: RunningStack, existing: Mapping[str, EditableService], deployed: Collection[str]
) -> RunningStack:
    """Mark the services outside the deployment that have exited for good. They hold no volume."""
    services = dict(running.services)
    for name, service in existing.items():
        health = service.details.health
        if name not in deployed and has_final_exit(health) and not health.running_tasks:
            services[name] = services[name]._replace(has_exited=True)
    return running._replace(services=services)


def _update_of(wanted: WantedService, existing: EditableService | None) -> ServiceUpdate:
    update = ServiceUpdate.treated(wanted.spec, existing, wanted.treatment)
    return update._replace(is_unbuilt=wanted.is_unbuilt)


def _needs_of(service: WantedService, names: Collection[str]) -> tuple[Dependency, ...]:
    """A service's dependencies, without those on services outside the deployment."""
    needs = service.after
    if needs is None:
        needs = dependencies_in(service.spec.get("Labels") or {})
    return tuple(need for need in needs if need.service in names)


def _step(
    service: ServiceUpdate, wanted: WantedService, after: tuple[Dependency, ...]
) -> StepRequest:
    return StepRequest(
        service=service.spec.name,
        action=StepAction.IDLE if service.is_idle else StepAction.RUN,
        after=after,
        spec=service.spec_json if service.existing is None else service.changed,
        reruns_if_ended=service.is_as_compose,
        keeps_settings=service.keeps_settings,
        registry_auth=wanted.registry_auth,
    )


def _refuse(unmet: Sequence[Claim]) -> None:
    if unmet:
        conflicts = "; ".join(dict.fromkeys(claim.conflict for claim in unmet))
        raise InvalidInput(f"{conflicts}; nothing was deployed", advice=unmet[0].advice)


def _report(step: StepRequest, service: ServiceUpdate | None) -> PlannedStep:
    report = PlannedStep(
        service=step.service, effect=ServiceEffect.REMOVE, action=step.action, after=step.after
    )
    if service is None:
        return report
    if service.existing is None:
        return replace(report, effect=ServiceEffect.CREATE)
    report = replace(report, starts=service.needs_start)
    if step.spec is None:
        return replace(report, effect=ServiceEffect.KEEP)
    effect = ServiceEffect.RERUN if service.runs_again else ServiceEffect.UPDATE
    return replace(report, effect=effect, replaces_tasks=service.resumes or service.gets_new_tasks)


def _with_migrations(
    step: PlannedStep,
    services: Mapping[str, ServiceUpdate],
    after: Mapping[str, Sequence[Dependency]],
) -> PlannedStep:
    jobs = migrations_of(step.service, services, after)
    reason = reason_to_serve(services[step.service].spec) if jobs else ""
    return replace(step, migrations=jobs, reason_to_serve=reason)
