"""Decides which images the nodes get before a plan stops a service for a job.

Otherwise that service would be down during their pulls, and also for an image that does not exist,
or that no node may run.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import one_offs
from swarmlet.control.images.logins import keeps_login
from swarmlet.control.stacks.suitable_nodes import why_no_node_suits
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.errors import FailedPrecondition
from swarmlet.model.dependencies import reachable
from swarmlet.model.objects import Service
from swarmlet.model.specs import decode_spec
from swarmlet.model.stack_plans import Plan, PlanStep, StepAction
from swarmlet.state.plans import running_plan
from swarmlet.state.store import StoreView

#: The node of a task is known only once the task exists. To pull on all that may get it would fill
#: the disks of a large cluster, so only this many of the likeliest do.
NODES: Final = 3

#: By the ID of a pull and a node, once the plan need not wait for it: the node's error, or "".
PullResults = Mapping[tuple[str, str], str]


class Pull(NamedTuple):
    #: It stands in for the ID of a task.
    id: str
    #: The service as the plan will write it.
    service: Service
    node_ids: tuple[str, ...]


def pulls_of(view: StoreView, plan: Plan) -> Iterator[Pull]:
    """The images to pull before services stop for a job: theirs and their dependencies'."""
    held = [step for step in plan.steps if step.stops_for]
    freed = {task.node_id for step in held for task in view.active_tasks(step.service_id)}
    for step in _steps_to_prepare(plan):
        if service := _with_new_image(view, plan, step):
            if node_ids := _likely_nodes(view, service, freed):
                yield Pull(f"{plan.id}/{step.service}", service, node_ids)


def all_pulls(view: StoreView) -> Iterator[Pull]:
    for stack in sorted(view.plans):
        if plan := running_plan(view, stack):
            yield from pulls_of(view, plan)


def unfinished(view: StoreView, plan: Plan, results: PullResults) -> Iterator[Verdict]:
    """Yield a wait for each image still being pulled, and a failure if no node can get it."""
    # The plan goes on without an optional dependency, so the failure of one must not end it.
    optional = {need.service for step in plan.steps for need in step.after if not need.required}
    for step in _steps_to_prepare(plan):
        if step.service in optional:
            continue
        if reason := why_no_node_suits(view, plan, step):
            yield Verdict(Readiness.FAILED, reason).of(step.service)
    for pull in pulls_of(view, plan):
        name = pull.service.spec.name
        keys = [(pull.id, node_id) for node_id in pull.node_ids]
        is_under_way = any(key not in results for key in keys)
        if is_under_way:
            yield Verdict(Readiness.STARTING, "its image is being pulled").of(name)
            continue
        # One success shows that the image exists. One node's full disk must not end the plan.
        errors = [results[key] for key in keys]
        if all(errors) and name not in optional:
            yield Verdict(Readiness.FAILED, errors[0]).of(name)


def _steps_to_prepare(plan: Plan) -> list[PlanStep]:
    """The steps whose images are pulled in advance; none once the plan has taken a step.

    They are those of the services that stop for a job, and of all that these wait for.
    """
    if plan.taken:
        return []  # services may be stopped by now, and a wait would keep them down for longer
    steps = {step.service: step for step in plan.steps}
    to_run = {name for name in steps if steps[name].action is StepAction.RUN}

    def awaited_by(name: str) -> list[str]:
        needed = (need.service for need in steps[name].after if need.required)
        return [other for other in (*steps[name].stops_for, *needed) if other in to_run]

    # A stopped service returns only after all of these, so each of their pulls would delay it.
    stopping = (step.service for step in plan.steps if step.stops_for)
    names = reachable(stopping, awaited_by)
    return [step for step in plan.steps if step.service in names]


def _with_new_image(view: StoreView, plan: Plan, step: PlanStep) -> Service | None:
    """The service as it will be after a plan's step; None if its image stays the same."""
    spec = decode_spec(step.spec)
    if spec is None:
        return None
    old = view.service(step.service_id)
    if old is None:
        return Service(id="", spec=spec, registry_auth=step.registry_auth)
    if old.spec.task_template.container.image == spec.task_template.container.image:
        return None
    login = step.registry_auth
    if not login and keeps_login(old.spec, spec, by_deployer=plan.by_deployer):
        login = old.registry_auth
    return replace(one_offs.with_spec(view, old, spec), registry_auth=login)


def _likely_nodes(view: StoreView, service: Service, freed: set[str]) -> tuple[str, ...]:
    """The nodes on which the scheduler will most likely place a service's next task.

    It prefers nodes with few tasks, such as the ``freed`` ones, on which services will stop.
    """
    try:
        nodes = one_offs.choose_nodes(view, service, one_offs.draft(view, service, "", ""), "", ())
    except FailedPrecondition:
        return ()  # its task will say why it finds no node

    def rank(node_id: str) -> tuple[bool, int]:
        return node_id not in freed, sum(task.is_active for task in view.tasks_on_node(node_id))

    return tuple(sorted((node.id for node in nodes), key=rank)[:NODES])
