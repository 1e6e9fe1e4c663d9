"""``run`` and ``exec --image``: connects a client to a container that ends when it disconnects.

The manager chooses the node, and has the one-off recorded. Then it only passes bytes on.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, require_upgrade, upgrade
from swarmlet.api.routes import admission, detached_one_offs
from swarmlet.api.routes.tasks import named_task
from swarmlet.control import one_offs
from swarmlet.control.access import confinement, quota, verdict
from swarmlet.control.access.denials import StackScope
from swarmlet.errors import (
    About,
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.manager.core.assignments import all_payloads, one_off_assignment
from swarmlet.model import capabilities
from swarmlet.model.access.grants import MANAGERS
from swarmlet.model.naming import COPY_OF_LABEL
from swarmlet.model.objects import Service, Task
from swarmlet.model.one_offs import OneOffRequest, with_request
from swarmlet.model.specs import TaskSpec
from swarmlet.rpc import one_offs as streams
from swarmlet.rpc.channel import OlderPeer
from swarmlet.rpc.nodes import for_each_node
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.splice import splice
from swarmlet.state.commands import AttachContainer
from swarmlet.state.lookup import node_name
from swarmlet.state.secrets import missing_references
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView

#: Timeout in seconds for a node's list of volumes.
_LIST_TIMEOUT: Final = 10.0

#: With it, an admin's tools can open and trace the processes of other users.
_TRACE: Final = "CAP_SYS_PTRACE"


async def run_one_off(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/{id}/run``: run a command with a service's settings, once."""
    view = await fresh_view(call)
    service = exact_service(view, call.params["id"])
    request = await _read_request(call)
    if request.image or request.privileged:
        raise InvalidInput("a service's one-off has the image and the privileges of its service")
    request = _admit_lasting(call, service, request)
    asked = service
    if request.task_template is not None:
        asked = await _with_template(call, service, request.task_template)
        request = replace(request, task_template=None)  # the node gets it in the assignment
    view = call.unfiltered.view()
    task = one_offs.draft(view, asked, call.backend.new_id(), request.slot)
    _require_allowed(call, service, task, request)
    if main := main_of(view, service):
        beside = _running_main_task(view, service, main, request.slot)
        tasks = [replace(task, node_id=beside.node_id, slot=beside.slot, attachments=())]
        return await _connect(call, service, tasks, request, beside=beside.container_id)
    nodes = await _nodes_for(call, service, task, request.slot)
    return await _connect(call, service, [replace(task, node_id=n) for n in nodes], request)


def _admit_lasting(call: ApiCall, service: Service, request: OneOffRequest) -> OneOffRequest:
    """Check the requests to detach a one-off, and to give it ports. Raises SwarmletError."""
    view = call.unfiltered.view()
    if request.detach and request.detach.is_attended:
        # Only an admin could reach the container, and lent files would fill the node's disk.
        is_possible = view.supports(capabilities.LASTING_ONE_OFFS) and call.caller.is_admin
        if request.lent_paths or not is_possible:
            request = replace(request, detach=None)
    if request.detach or request.service_ports:
        view.require(capabilities.LASTING_ONE_OFFS)
    if request.detach and not call.caller.is_admin:
        raise NotAllowed(
            "only an admin can detach a one-off, since nobody else could reach or stop it",
            advice="let the shell detach it with &, or give it a service with a profile",
        )
    if request.detach and any(path.is_returned for path in request.lent_paths):
        raise InvalidInput(
            "a detached one-off cannot give files back to this machine",
            advice="add :ro to the path, or mount a volume",
        )
    if request.service_ports:
        one_offs.require_free_ports(view, service)
    # Without ports, it would only get a share of the connections to the service's name.
    return replace(request, service_ports=request.service_ports and bool(service.ports))


async def _with_template(call: ApiCall, service: Service, template: TaskSpec) -> Service:
    """A service with another template, checked as an update would be. Raises SwarmletError."""
    spec = replace(service.spec, task_template=template, networks=())
    admitted = await admission.admit(call, spec, service)
    changed = one_offs.with_spec(call.unfiltered.view(), service, admitted.spec)
    if refusal := missing_references(call.backend.view(), changed, service):
        raise InvalidInput(refusal.message)
    return changed


async def run_tools(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/tasks/{id}/exec``: run another image with a task's network and processes."""
    target = await named_task(call)
    request = await _read_request(call)
    if not request.image:
        raise InvalidInput("Image: the image of the tools is missing")
    request = replace(request, detach=None, service_ports=False)
    await policy.require_enterable(call, target)
    if request.privileged and not call.caller.is_admin:
        raise NotAllowed("Privileged: only an admin can run a command with extended privileges")
    view = call.unfiltered.view()
    service = view.service(target.service_id)
    if service is None or not one_offs.has_process(view, target):
        raise FailedPrecondition(f"task {target.name} does not run")
    task = one_offs.tools_draft(target, call.backend.new_id(), request.image)
    _require_allowed(call, service, task, request)
    if call.caller.is_admin:
        container = task.spec.container
        container = replace(container, capability_add=(*container.capability_add, _TRACE))
        task = replace(task, spec=replace(task.spec, container_spec=container))
    return await _connect(call, service, [task], request, beside=target.container_id)


def exact_service(view: StoreView, reference: str) -> Service:
    """Find a service by its name or its whole ID, never by a prefix of an ID.

    A mistyped name such as ``db`` could be the start of another service's ID.
    """
    if service := view.service(reference) or view.service_by_name(reference):
        return service
    raise NotFound(f"service {reference} not found", about=About("service", (reference,)))


async def _read_request(call: ApiCall) -> OneOffRequest:
    request = await call.body(OneOffRequest)
    require_upgrade(call)
    call.backend.view().require(capabilities.ONE_OFFS)
    return request


def _require_allowed(call: ApiCall, service: Service, task: Task, request: OneOffRequest) -> None:
    """Refuse a deployer a one-off that it could not deploy, or enter, as a task of the service."""
    if call.caller.is_admin:
        return
    if COPY_OF_LABEL in service.spec.labels:  # a copy has neither the grants nor the quota
        raise NotAllowed("only an admin can run a one-off in a rehearsal", advice="use exec")
    container = with_request(task.spec.container, request)
    as_asked = replace(task, spec=replace(task.spec, container_spec=container))
    action = f"run a one-off of {service.spec.name}, which would exceed the grants of its stack"
    view = call.unfiltered.view()
    scope = StackScope.of(view, replace(service.spec, task_template=task.spec))
    denials = [*verdict.judge_stored(view, service, as_asked), *quota.limit_denials(scope)]
    policy.refuse(call, action, denials)


def _running_main_task(view: StoreView, sidecar: Service, main: Service, slot: str) -> Task:
    """The running main task whose network a sidecar's one-off shares.

    Raises FailedPrecondition if there is none, because a network of its own could bypass the
    group's VPN.
    """
    for task in one_offs.tasks_in(view, main, slot):
        if task.is_up and one_offs.has_process(view, task):
            return task
    raise FailedPrecondition(
        f"{sidecar.spec.name} is a sidecar, and needs a running task of {main.spec.name}",
        advice=f"swarmlet service why {main.spec.name} tells why there is none",
    )


async def _nodes_for(call: ApiCall, service: Service, task: Task, slot: str) -> list[str]:
    names = one_offs.volumes_to_search(call.unfiltered.view(), service, task, slot)
    holders = await _nodes_with_volumes(call, names) if names else set[str]()
    view = call.unfiltered.view()
    nodes = one_offs.choose_nodes(view, service, task, slot, holders)
    if not call.caller.is_admin:
        nodes = confinement.nodes_for_one_off(view, service, nodes)
    if not nodes:
        scope = StackScope.of(view, service.spec)
        denials = scope.require(MANAGERS, "true", "TaskTemplate.Placement", "it needs a manager")
        policy.refuse(call, f"run a one-off of {service.spec.name}", denials)
    return [node.id for node in nodes]


async def _nodes_with_volumes(call: ApiCall, names: Collection[str]) -> set[str]:
    """The nodes that have one of these volumes.

    Raises Unavailable if a node that does not answer may have it.
    """
    view = call.unfiltered.view()
    live = [node.id for node in view.nodes() if node.id not in view.down_nodes()]
    silent = set(live)
    holders = set[str]()

    async def ask(node_id: str) -> None:
        with suppress(SwarmletError):
            engine = await call.unfiltered.engine_of(node_id)
            response = await engine.request("GET", "/volumes", seconds=_LIST_TIMEOUT)
            listed = msgspec.json.decode(response.body).get("Volumes") or ()
            silent.remove(node_id)
            if any(volume["Name"] in names for volume in listed):
                holders.add(node_id)

    await for_each_node(live, ask)
    if silent and not holders:
        name = node_name(call.unfiltered.view(), min(silent))
        raise Unavailable(f"node {name} does not answer, and may have volume {min(names)}")
    return holders


# --- the connection -----------------------------------------------------------------------------


async def _connect(
    call: ApiCall, service: Service, drafts: list[Task], request: OneOffRequest, *, beside: str = ""
) -> ApiResponse:
    """Start a one-off on the first candidate node that accepts it, and connect the client."""
    name = f"{service.spec.name}.run.{drafts[0].id}"

    async def offer(task: Task) -> TlsStream:
        view = call.unfiltered.view()
        start = streams.StartOneOff(
            name=name,
            node_name=node_name(view, task.node_id),
            task=one_off_assignment(view, service, task, by_deployer=not call.caller.is_admin),
            payloads=all_payloads(view, task.spec),
            request=request,
            beside=beside,
            has_tasks=one_offs.has_tasks(view, service),
        )
        method = streams.method_for(request)
        return await streams.offer(call.backend.nodes(), task.node_id, method, start)

    failures = []
    for task in drafts:
        try:
            stream = await offer(task)
        except Unavailable as exc:  # nothing starts before ``begin``, so another node is safe
            failures.append(node_failure(call, task.node_id, exc))
            continue
        async with stream:
            # Only now: a node takes a record for a leftover, unless it knows the one-off.
            record = one_offs.record_of(call.unfiltered.view(), task, name, request)
            if record.one_off and record.one_off.is_expendable:
                await detached_one_offs.make_room(call, service)
            await call.backend.propose(AttachContainer(container=record))
            _require_quota(call, service)
            if request.detach and request.detach.name:
                await detached_one_offs.require_own_name(call, record.id, request.detach.name)
            node = await streams.begin(stream)
            await splice(await upgrade(call), node)
        return ApiResponse(status=101)
    raise failures[0]


def node_failure(call: ApiCall, node_id: str, error: Unavailable) -> Unavailable:
    """An error of the connection to a node, with the node's name in place of its address."""
    name = node_name(call.unfiltered.view(), node_id)
    if isinstance(error, OlderPeer):
        message = f"node {name} runs an older release of swarmlet, which cannot do this"
        return Unavailable(message, advice="upgrade it: swarmlet upgrade")
    return Unavailable(f"node {name} cannot be used: {error.message}", advice=error.advice)


def _require_quota(call: ApiCall, service: Service) -> None:
    """Refuse a deployer's one-off that exceeds its stack's quota.

    This is checked after the one-off is recorded, or two at once could both take what is left of
    the quota.
    """
    if call.caller.is_admin:
        return
    denials = quota.one_off_denials(StackScope.of(call.unfiltered.view(), service.spec))
    policy.refuse(call, f"run a one-off of {service.spec.name}", denials)
