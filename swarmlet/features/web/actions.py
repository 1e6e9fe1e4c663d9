"""The page's actions. Each has a plan, which a dialog shows, and the API requests that do it."""

import hashlib
from collections.abc import Awaitable, Callable
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from swarmlet.display import amounts, changes
from swarmlet.display.actions import ACTIONS
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources.work import cancel_effect
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.web.local_api import ApiRefusal, LocalApi, api_path
from swarmlet.model.api import grants, nodes
from swarmlet.model.api import schedules as jobs
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.stacks import ROLL_BACK, RollbackBody, ServiceStep
from swarmlet.model.api.work import LIST_WORK, Work, WorkQuery
from swarmlet.model.api_routes import Nothing, read_reply
from swarmlet.model.dashboard import BoardRow
from swarmlet.model.json_types import Json
from swarmlet.model.kept_containers import restarted
from swarmlet.model.notices import WriteReply
from swarmlet.model.quantities import quote_input
from swarmlet.model.releases import PROMOTE

#: Stands for the typed number in the command line of a dialog.
PLACEHOLDER: Final = "REPLICAS"


class ActionRequest(msgspec.Struct, frozen=True):
    """An action on the object whose ID is ``target``; for a stack, its name.

    ``version`` is the service's version when the action was planned, or a stack's rollback target.
    ``digest`` identifies the planned steps of a stack's rollback.
    """

    action: Literal[
        "scale", "force", "back", "release", "run", "drain", "activate", "stack back", "cancel"
    ]
    target: Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
    value: str = ""
    version: Annotated[int, msgspec.Meta(ge=0)] = 0
    digest: str = ""

    def __post_init__(self) -> None:
        if self.action == "stack back" and not self.version:  # version 0 has no services
            raise ValueError("the rollback of a stack needs a version of at least 1")


class ActionPlan(NamedTuple):
    """What a dialog shows. Effects that begin with ``!`` are warnings."""

    request: ActionRequest
    verb: str
    name: str
    effects: list[str]
    command: tuple[str, ...]
    prompt: str = ""

    @property
    def is_dangerous(self) -> bool:
        """Whether the action stops running tasks, regardless of the value that the user enters."""
        return self.request.action in {"force", "back", "drain", "stack back"}


async def plan_action(api: LocalApi, cluster: ClusterModel, request: ActionRequest) -> ActionPlan:
    """Describe an action, and change nothing. Raises SwarmletError if it is not possible."""
    if request.action == "stack back":
        return await _plan_stack_rollback(api, request)
    if request.action == "cancel":
        work = await _find_work(api, request.target)
        words = ("swarmlet", "work", "cancel", work.id)
        # The button that only closes the dialog is named Cancel.
        return ActionPlan(request, "End", work.title, [cancel_effect(work)], words)
    action, is_for_node = ACTIONS[request.action], request.action in {"drain", "activate"}
    if not is_for_node:  # the API refuses, so that the audit log has the refusal
        await api.ask(grants.CHECK_CHANGES, grants.Changes(services=(request.target,)))
    row = (cluster.nodes if is_for_node else cluster.services).get(request.target)
    if row is None:
        raise NotFound(f"{quote_input(request.target)} no longer exists")
    if reason := action.refuse(cluster, row):
        raise FailedPrecondition(f"{row.name}: {reason}")
    effects = [*action.describe(cluster, [row]), *await _drain_risks(api, request, row)]
    # The version is that of the described row, so a later change makes the action fail.
    request = msgspec.structs.replace(request, version=getattr(row, "version", 0))
    command = ("swarmlet", *action.command(row, PLACEHOLDER))
    return ActionPlan(request, action.verb, row.name, effects, command, action.prompt)


async def _drain_risks(api: LocalApi, request: ActionRequest, row: BoardRow) -> list[str]:
    if request.action != "drain":
        return []
    losses = await api.ask(nodes.VOLUME_LOSSES, Nothing(), id=row.id)
    budgets = await api.ask(nodes.BUDGETS, Nothing(), id=row.id)
    lines = (*(loss.message for loss in losses), *budgets.warnings, *budgets.waiting)
    sites = (await api.ask(nodes.VISITORS, Nothing(), id=row.id)).drain_warnings("it")
    return [f"! {line}" for line in (*lines, *sites)]


async def _plan_stack_rollback(api: LocalApi, request: ActionRequest) -> ActionPlan:
    stack, version = request.target, request.version
    plan = await api.ask(ROLL_BACK, RollbackBody(to=version, dry_run=True), name=stack)
    if plan.obstacles:
        raise FailedPrecondition("; ".join(plan.obstacles))
    steps = [step for step in plan.steps if step.action in {"create", "update", "remove"}]
    if not steps:
        raise FailedPrecondition(f"the services of {stack} are as in version {version} already")
    effects = [
        *map(_step_effect, steps),
        *(f"! {warning}" for warning in plan.warnings),
        "The data in volumes and the work of jobs are not undone.",
    ]
    command = ("swarmlet", "stack", "rollback", "--detach", "--to", str(version), stack)
    digest = hashlib.sha256(msgspec.json.encode(steps)).hexdigest()
    request = msgspec.structs.replace(request, digest=digest)
    return ActionPlan(request, "Roll back", f"{stack} to version {version}", effects, command)


def _step_effect(step: ServiceStep) -> str:
    if step.action == "remove":
        return f"! {step.service} will be removed"
    return f"{step.service}: {changes.summarize_service_change(step)}"


async def perform_action(api: LocalApi, request: ActionRequest) -> list[str]:
    """Perform an action; return a result message, then any warnings. Raises SwarmletError.

    Permissions are left to the API, so that a refusal is in the audit log too.
    """
    try:
        return await _PERFORMERS.get(request.action, _update_service)(api, request)
    except ApiRefusal as error:
        if error.reason != "conflict":
            raise
        raise _outdated_plan() from error


def _outdated_plan() -> FailedPrecondition:
    return FailedPrecondition(
        "nothing was changed, because another change came first",
        advice="close this dialog, check the new state, and try again",
    )


async def _update_service(api: LocalApi, request: ActionRequest) -> list[str]:
    document = await api.call("GET", api_path("/services/{}", request.target, health="1"))
    service = read_reply(document, ApiService)
    spec, query = document["Spec"], {"version": str(request.version)}
    if request.action == "back":
        query["rollback"], stored = "previous", "The rollback is stored"
    elif request.action == "release":
        if service.health.release is None:
            raise FailedPrecondition(f"{service.spec.name} has no release in progress")
        spec["Labels"] = {**service.spec.labels, PROMOTE.name: "next"}
        stored = "The promotion is stored"
    elif request.action == "force":
        spec["TaskTemplate"]["ForceUpdate"] = restarted(service.spec).task_template.force_update
        stored = "The restart is stored"
    else:
        stored = _set_replicas(spec, request.value.strip())
        query["version"] = str(service.version.index)
    path = api_path("/services/{}/update", service.id, **query)
    warnings = read_reply(await api.call("POST", path, spec), WriteReply).texts
    return [f"{stored}. The state of {service.spec.name} shows how its tasks follow.", *warnings]


def _set_replicas(spec: Json, text: str) -> str:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise InvalidInput(f"replicas must be a whole number, not {quote_input(text)}")
    if "Replicated" not in spec["Mode"]:
        raise FailedPrecondition(f"{spec['Name']} is not a replicated service")
    spec["Mode"]["Replicated"]["Replicas"] = int(text)
    return f"The request for {amounts.format_count(int(text), 'replica')} is stored"


async def _set_availability(api: LocalApi, request: ActionRequest) -> list[str]:
    document = await api.call("GET", api_path("/nodes/{}", request.target))
    node = read_reply(document, ApiNode)
    is_drain = request.action == "drain"
    spec = document["Spec"] | {"Availability": "drain" if is_drain else "active"}
    version = str(node.version.index)
    await api.call("POST", api_path("/nodes/{}/update", node.id, version=version), spec)
    name = node.name
    if is_drain:
        return [f"{name} is set to drain. Its state changes to drained when it runs no tasks."]
    return [f"{name} is set to active."]


async def _run_job(api: LocalApi, request: ActionRequest) -> list[str]:
    run = await api.ask(jobs.RUN, Nothing(), id=request.target)
    return [f"Run {run.number} is recorded as {run.state}. Its result will be in the list."]


async def _roll_back_stack(api: LocalApi, request: ActionRequest) -> list[str]:
    # A later deployment may have added a service, whose removal the dialog has not shown.
    if (await _plan_stack_rollback(api, request)).request != request:
        raise _outdated_plan()
    plan = await api.ask(ROLL_BACK, RollbackBody(to=request.version), name=request.target)
    if not plan.id:
        return [f"Nothing was changed: the services are as in version {request.version} already."]
    return ["The rollback has begun. The newest version will show its result.", *plan.warnings]


async def _find_work(api: LocalApi, ident: str) -> Work:
    for work in (await api.ask(LIST_WORK, WorkQuery(ident))).work:
        if work.id == ident:
            return work
    raise NotFound(f"{quote_input(ident)} no longer exists")


async def _cancel_work(api: LocalApi, request: ActionRequest) -> list[str]:
    cancellation = (await _find_work(api, request.target)).require_cancellation()
    await api.call("POST", cancellation.path, cancellation.body)
    return [f"It is cancelled: {cancellation.effect}."]


_PERFORMERS: Final[dict[str, Callable[[LocalApi, ActionRequest], Awaitable[list[str]]]]] = {
    "drain": _set_availability,
    "activate": _set_availability,
    "cancel": _cancel_work,
    "run": _run_job,
    "stack back": _roll_back_stack,
}
