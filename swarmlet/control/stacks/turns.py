"""Decides what a plan must wait for, so that a stack has one writer at a time."""

from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from swarmlet.control.stacks import verdict
from swarmlet.control.stacks.conditions import is_at_work
from swarmlet.control.stacks.verdict import Readiness
from swarmlet.model.dependencies import dependencies_in, reachable
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER, Service
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stack_plans import Plan, PlanKind, PlanState, PlanStep, StepAction
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.model.volumes.records import OperationKind
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.plans import open_plans
from swarmlet.state.stacks.deployments import (
    current,
    is_same_version,
    stack_services,
)
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of

#: Commands that began within this time of each other may take their turns in either order.
AT_ONCE: Final = 5 * SECOND


def ahead_of(view: StoreView, stack: str, plan_id: str) -> list[Plan | Deployment]:
    """The plans and the deployment that must end before a plan may begin.

    A plan that is not queued yet comes after all others.
    """
    line = open_plans(view, stack)
    plans = list(takewhile(lambda plan: plan.id != plan_id, line))
    version = unfinished_version(view, stack)
    if version is None or any(plan.id == version.id for plan in line):
        return [*plans]
    return [version, *plans]


def may_be_changed_by(work: Plan | Deployment, is_concerned: Callable[[str], bool]) -> bool:
    """Whether work that is ahead in line may still write, stop or take back such a service."""
    if isinstance(work, Deployment):
        is_unwritten = work.state is DeploymentState.APPLYING or work.needs_rollback
        return is_unwritten or any(map(is_concerned, (*work.changes, *work.obsolete)))
    if work.state is PlanState.WAITING:
        return not work.changes_nothing  # its steps are not known yet
    steps = (s for s in work.pending() if s.changes_service or s.action is StepAction.STOP)
    return any(is_concerned(step.service) for step in steps)


def reached_as_soon(running: Plan, asked: set[str]) -> set[str]:
    """The services that a plan has yet to reach, and a command for ``asked`` would no sooner.

    With ``--no-deps``, a command starts a service that the plan holds back for a stuck one.
    """
    to_run = {step.service: step for step in running.steps if step.action is StepAction.RUN}

    def awaited_by(name: str) -> list[str]:
        needs = to_run[name].after if name in to_run else ()
        return [need.service for need in needs if need.service in to_run]

    def awaits_only_asked(step: PlanStep) -> bool:
        return all(name in asked for name in reachable(awaited_by(step.service), awaited_by))

    return {step.service for step in running.pending() if awaits_only_asked(step)}


def unfinished_version(view: StoreView, stack: str) -> Deployment | None:
    """A stack's current deployment, if a new plan must still wait for it; else None."""
    last = current(view, stack)
    if last is None or last.needs_rollback or last.state is DeploymentState.APPLYING:
        return last
    if not last.state.is_open or not (last.atomic or last.is_rollback):
        return None
    worst = verdict.judge(view, stack, last)
    if worst.progress in {Readiness.IN_RELEASE, Readiness.STOPPED}:
        return None  # that may last for days
    # The next deployment may be the cure for a rollback that does not come up.
    return None if worst.is_stuck and not last.atomic else last


def later_deployment(
    view: StoreView, stack: str, plan: Plan, now: Instant
) -> Plan | Deployment | None:
    """A deployment, removal or rollback that was asked for after a plan, which would undo it.

    A laptop has then slept before its handover, or an older pipeline has had the slower build.
    """
    if not plan.asked_at:
        return None
    # A step that only restarts or scales its service undoes nobody's version.
    replaced = {step.service for step in plan.steps if brings_version(view, step)}
    replaced |= {step.service for step in plan.steps if step.action is StepAction.REMOVE}

    def is_later(time: Instant) -> bool:
        # A time ahead of now is from a wrong clock, and would refuse every deployment until then.
        return plan.asked_at + AT_ONCE < time <= now

    for other in view.plans.get(stack, ()):
        if is_later(other.asked_at) and replaced & _settled_by(view, stack, other):
            return other
    for version in view.deployments.get(stack, ()):
        # The cluster's own rollback is nobody's wish, and the next deployment may be the cure.
        is_users_rollback = version.is_rollback and version.author != THE_CLUSTER
        if is_users_rollback and is_later(version.started_at) and replaced & version.changes.keys():
            return version
    return None


def _settled_by(view: StoreView, stack: str, plan: Plan) -> set[str]:
    """The services that a successful deployment or removal has changed."""
    if plan.state is not PlanState.SUCCEEDED:
        return set()  # a newer version that has failed must not keep an older good one out
    if plan.kind is PlanKind.REMOVAL:
        return {step.service for step in plan.steps}
    version = next((d for d in view.deployments.get(stack, ()) if d.id == plan.id), None)
    if version is None or plan.kind is not PlanKind.DEPLOYMENT:
        return set()
    # To run a job again changes nothing. Else a watchdog's ``up`` would reject a slow release.
    return {name for name, change in version.changes.items() if _changes_settings(change)}


def _changes_settings(change: ServiceChange) -> bool:
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    return before is None or after is None or not _only_runs_again(before, after)


def brings_version(view: StoreView, step: PlanStep) -> bool:
    """Whether a step creates its service, or does more than restart or adjust it."""
    spec = decode_spec(step.spec)
    old = view.service(step.service_id)
    return spec is not None and (old is None or not is_same_version(old.spec, spec))


def awaited_jobs(view: StoreView, stack: str, plan: Plan) -> list[str]:
    """The running jobs of earlier deployments that a plan's remaining steps would disturb."""
    if plan.kind in {PlanKind.STOP, PlanKind.REMOVAL}:
        return []  # that is what they are asked for
    pending = {step.service: step for step in plan.pending()}
    disturbed = {name for name, s in pending.items() if s.changes_service}
    taken = {step.service for step in plan.steps} - pending.keys()
    names = []
    for job in stack_services(view, stack) if disturbed else ():
        name = job.spec.name
        if name in taken or not is_at_work(view, job):
            continue
        spec = decode_spec(pending[name].spec) if name in pending else None
        # With the same spec, the run that is under way is the one that the plan asks for. Any other
        # change, even a label, must wait, because a running job is not written.
        is_replaced = name in disturbed and not (spec and _only_runs_again(job.spec, spec))
        needs = set(with_all_needed(view, job)) - {name}
        if is_replaced or needs & disturbed:
            names.append(name)
    return sorted(names)


def _only_runs_again(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a new spec differs from the old one only by ``force_update``."""
    template = replace(new.task_template, force_update=old.task_template.force_update)
    return replace(new, task_template=template) == old


def awaited_one_offs(view: StoreView, plan: Plan) -> list[str]:
    """The jobs that a plan is to run, and that somebody runs by hand, as with ``compose run``."""
    jobs: dict[str, str] = {}
    for step in plan.pending():
        service = view.service(step.service_id)
        if step.writes and service and is_unscheduled_job(service.spec):
            jobs[service.id] = service.spec.name
    if not jobs:
        return []  # a short cut for most plans: no container need be read
    return sorted(jobs[service_id] for service_id in jobs.keys() & services_with_one_offs(view))


def services_with_one_offs(view: StoreView) -> Iterator[str]:
    """The IDs of the services of which a one-off runs."""
    for node in view.nodes():
        if node.id in view.down_nodes():
            continue  # it reports no one-off's end, and would hold the plan up until it returns
        for container in view.containers_on_node(node.id):
            if one_off := container.live_one_off:
                yield one_off.service_id


def awaited_restores(view: StoreView, plan: Plan) -> list[str]:
    """The services whose data a restore would replace under a job that the plan has yet to run."""
    needed: set[str] = set()
    for spec in filter(None, (decode_spec(step.spec) for step in plan.pending())):
        if is_unscheduled_job(spec):
            names = (spec.name, *(need.service for need in dependencies_in(spec.labels)))
            for service in filter(None, map(view.service_by_name, names)):
                needed.update(with_all_needed(view, service))
    services = filter(None, map(view.service_by_name, sorted(needed)))
    return [service.spec.name for service in services if _is_being_restored(view, service)]


def _is_being_restored(view: StoreView, service: Service) -> bool:
    groups = (group for task in view.active_tasks(service.id) for group in groups_of(view, task))
    return any(each.requested and each.requested.kind is OperationKind.RESTORE for each in groups)
