"""Decides how a rehearsal goes on, and what its removal takes away.

The copy's plan is carried out and judged like any other. This only reads its result.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control import subnets
from swarmlet.control.stacks.rehearsals.data import obstacle
from swarmlet.model.naming import REHEARSAL_LABEL
from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.model.quantities import format_duration
from swarmlet.model.stack_plans import FailureCause, PlanFailure, PlanKind, PlanState
from swarmlet.model.stack_rehearsals import (
    KEPT_FOR,
    Rehearsal,
    RehearsalPhase,
    RehearsedJob,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import (
    AnyCommand,
    BeginPlan,
    DeleteConfig,
    DeleteDeployments,
    DeleteNetwork,
    DeleteSecret,
    DeleteService,
    EndPlan,
    PutNetwork,
)
from swarmlet.state.lookup import node_name
from swarmlet.state.plans import find_plan, open_plans, running_plan
from swarmlet.state.stacks.deployments import latest, stack_services
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import has_completed

#: A plan waits for a job without a limit. A rehearsal that nobody watches must end all the same.
LONGEST: Final = 12 * 3600 * SECOND

#: For so long the copy of a failed rehearsal stays, unless its command has read the log before.
_TIME_FOR_LOG: Final = 30 * SECOND


def reason_to_give_way(view: StoreView, rehearsal: Rehearsal, now: Instant) -> str:
    """Why a copy must go at once, even one that a user has asked to keep; else ""."""
    for node_id in sorted({*rehearsal.nodes, *_nodes_of_tasks(view, rehearsal)}):
        node = view.node(node_id)
        if node is None or node_id in view.down_nodes():
            return f"node {node_name(view, node_id)} is down"
        # After a change of leader, a node is not ready for a moment.
        if node.status.state is NodeState.READY and obstacle(node):
            return f"node {node.display_name} {obstacle(node)}"
    for node in filter(None, map(view.node, sorted(view.down_nodes()))):
        # The replacements of its tasks need the room.
        if node.status.since > rehearsal.began_at and not node.is_drained:
            return f"node {node.display_name} is down"
    plan = running_plan(view, rehearsal.stack)
    if plan is not None and plan.cleanup is not None and plan.cleanup.is_whole:
        return f"somebody removes {rehearsal.stack}"  # the copy would hold on to its secrets
    if not rehearsal.has_outcome and now > rehearsal.give_up_at:
        return (
            f"it has not ended within {format_duration(rehearsal.give_up_at - rehearsal.began_at)}"
        )
    return ""


def _nodes_of_tasks(view: StoreView, rehearsal: Rehearsal) -> Iterator[str]:
    for service in stack_services(view, rehearsal.copy):
        yield from (task.node_id for task in view.active_tasks(service.id) if task.is_up)


def given_up(view: StoreView, rehearsal: Rehearsal, reason: str, now: Instant) -> Rehearsal:
    """A rehearsal whose copy is to go now. An outcome that it has stays."""
    if not rehearsal.has_outcome:
        rehearsal = decided(view, rehearsal, PlanFailure(FailureCause.CANCELLED, reason), now)
    return replace(rehearsal, remove_at=now)


def decided(
    view: StoreView, rehearsal: Rehearsal, failure: PlanFailure | None, now: Instant
) -> Rehearsal:
    failed = view.service_by_name(failure.service) if failure else None
    stays_for = _TIME_FOR_LOG if failed else 0
    if rehearsal.keeps and any(stack_services(view, rehearsal.copy)):
        stays_for = KEPT_FOR
    return replace(
        rehearsal,
        phase=RehearsalPhase.DECIDED,
        plans=(),
        jobs=tuple(ended_jobs(view, rehearsal)),
        failure=failure,
        failed_task=_failed_task(view, failed) if failed else "",
        remove_at=Instant(now + stays_for),
    )


def beginning(view: StoreView, rehearsal: Rehearsal) -> AnyCommand | None:
    """The next command on the way to the copy's next plan; None if that has begun, or must wait.

    Raises FailedPrecondition if no subnet is free.
    """
    copy = rehearsal.copy
    if (
        not rehearsal.plans
        or find_plan(view, copy, rehearsal.plans[0].id)
        or open_plans(view, copy)
    ):
        return None
    for network in rehearsal.networks:
        if view.network(network.id) is None:
            return PutNetwork(network=network, avoid=subnets.reserved_subnets(view, network.spec))
    last = latest(view, copy)
    return BeginPlan(stack=copy, plan=rehearsal.plans[0], after_deployment=last.id if last else "")


def after_plans(view: StoreView, rehearsal: Rehearsal, now: Instant) -> Rehearsal:
    """The record that follows from the present state of the copy's plans."""
    if rehearsal.plans:
        has_begun = find_plan(view, rehearsal.copy, rehearsal.plans[0].id) is not None
        return replace(rehearsal, plans=rehearsal.plans[1:]) if has_begun else rehearsal
    plan = find_plan(view, rehearsal.copy, rehearsal.id)
    if plan is None:
        return given_up(view, rehearsal, f"other commands have changed {rehearsal.copy}", now)
    if plan.state is PlanState.SUCCEEDED:
        return replace(rehearsal, phase=RehearsalPhase.VERIFYING)
    if plan.state is PlanState.FAILED:
        return decided(view, rehearsal, plan.failure, now)
    return rehearsal


def ended_jobs(view: StoreView, rehearsal: Rehearsal) -> Iterator[RehearsedJob]:
    """The jobs of the copy that have ended, in that order, each with the time of its last try."""
    found = []
    for job in stack_services(view, rehearsal.copy):
        tasks = [task for task in view.tasks_of_service(job.id) if task.status.state.ended]
        must_end = job.spec.is_job or job.spec.name in rehearsal.ending
        if must_end and tasks and not any(map(_is_at_work, view.active_tasks(job.id))):
            found.append((max(tasks, key=lambda task: task.status.at), job))
    for task, job in sorted(found, key=lambda pair: pair[0].status.at):
        took = task.status.at - task.running_at if task.running_at else 0
        name = rehearsal.in_production(job.spec.name)
        is_complete = task.status.state is TaskState.COMPLETE
        is_done = has_completed(view, job) if job.spec.is_job else is_complete
        yield RehearsedJob(name, max(took, 0), is_done)


def _is_at_work(task: Task) -> bool:
    return not task.status.state.ended


def _failed_task(view: StoreView, service: Service) -> str:
    """The task whose log tells most: the last one that has failed, or else the last one."""
    tasks = [task for task in view.tasks_of_service(service.id) if task.container_id]
    tasks.sort(key=lambda task: (task.status.state is TaskState.FAILED, task.created_at))
    return tasks[-1].id if tasks else ""


def serving_task(view: StoreView, service: str) -> Task | None:
    found = view.service_by_name(service)
    return next((t for t in view.active_tasks(found.id) if t.is_up), None) if found else None


def is_due(view: StoreView, rehearsal: Rehearsal, now: Instant) -> bool:
    """Whether the time of a copy with an outcome is up, or a user has removed its services."""
    # A clock that was set back must not keep production's data around.
    is_waiting = 0 < rehearsal.remove_at - now <= KEPT_FOR
    return not (is_waiting and any(stack_services(view, rehearsal.copy)))


def removal_of_services(view: StoreView, rehearsal: Rehearsal) -> list[AnyCommand]:
    """The next commands that empty the copy's stack; none once it is empty."""
    copy = rehearsal.copy
    plan = running_plan(view, copy)
    if plan is not None and plan.kind is PlanKind.DEPLOYMENT:  # or it would create more services
        failure = PlanFailure(FailureCause.CANCELLED, "its rehearsal has ended")
        return [EndPlan(stack=copy, id=plan.id, expect=plan.state, failure=failure)]
    commands: list[AnyCommand] = [DeleteService(id=s.id) for s in stack_services(view, copy)]
    if copy in view.deployments:
        commands.append(DeleteDeployments(stack=copy))
    return commands


def removal_of_uploads(view: StoreView, rehearsal: Rehearsal) -> Iterator[AnyCommand]:
    """Take back what a rehearsal's command has added to production's stack."""
    plans = view.plans.get(rehearsal.stack, ())
    if any(plan.is_open or plan.began_at >= rehearsal.began_at for plan in plans):
        return  # a deployment may have found them there. When one succeeds, it removes the unused.
    for ident in rehearsal.uploads:
        if view.secrets.get(ident):
            yield DeleteSecret(id=ident)
        elif view.configs.get(ident):
            yield DeleteConfig(id=ident)
        elif view.network(ident):
            yield DeleteNetwork(id=ident)


def with_nodes_of_tasks(view: StoreView, rehearsal: Rehearsal) -> Rehearsal:
    """Note where a copy has tasks. The state forgets those on a lost node with their services."""
    services = stack_services(view, rehearsal.copy)
    tasks = (task for service in services for task in view.tasks_of_service(service.id))
    nodes = {task.node_id for task in tasks if task.node_id and not task.status.state.ended}
    return replace(rehearsal, nodes=tuple(sorted(nodes.union(rehearsal.nodes))))


def has_tasks_on(view: StoreView, rehearsal: Rehearsal, node_id: str) -> bool:
    """Whether a task of a copy has yet to end on a node."""
    tasks = (task for task in view.tasks_on_node(node_id) if not task.status.state.ended)
    return any(task.spec.container.labels.get(REHEARSAL_LABEL) == rehearsal.id for task in tasks)
