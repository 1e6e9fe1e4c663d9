"""Refuses the services of a stack that would take the data or the ports of a Compose project.

People try a stack beside the project that it is to replace. Its volumes then have the project's
names, and a published port takes the clients of whatever has that port on any node.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec
import trio

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes import port_conflicts
from swarmlet.control.volumes import other_writers
from swarmlet.engine.core.volumes import is_stopped, parse_volume
from swarmlet.engine.remote_proxy import LIST_COMPOSE_CONTAINERS
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import compose_projects
from swarmlet.model.api.service_checks import ComposeCheck
from swarmlet.model.api_routes import Nothing
from swarmlet.model.compose_projects import PROJECT_LABEL, project_of
from swarmlet.model.json_types import Json
from swarmlet.model.listeners import HostListeners
from swarmlet.model.naming import AS_COMPOSE_LABEL, STACK_LABEL
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.model.publish_addresses import OVERRIDE
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.volumes.writers import is_declared
from swarmlet.rpc.nodes import for_each_node
from swarmlet.runtime.clock import Seconds
from swarmlet.state.store import PortKey, StoreView

#: Seconds in which engines must answer, so that none holds up a deployment.
_ASK_WITHIN: Final = Seconds(3.0)

_LIST_VOLUMES: Final = "/volumes?" + urlencode(
    {"filters": msgspec.json.encode({"label": [PROJECT_LABEL]})}
)


class _Claim(NamedTuple):
    """The mounts that a service newly writes to, and the ports that it newly publishes."""

    spec: ServiceSpec
    mounts: Sequence[Mount]
    ports: Collection[PortKey]


class _NodeProjects(NamedTuple):
    """The containers and the volumes that Compose has created on a node."""

    node: Node
    containers: list[Json]
    volumes: list[Json]


async def check_services(call: ApiCall, body: ComposeCheck) -> Nothing:
    """``POST /swarmlet/services/check-compose``: refuse a stack that harms a Compose project."""
    view = await fresh_view(call)
    # The write of each service is checked too. But a dry run writes none.
    for spec in body.services:
        old = view.service_by_name(spec.name)
        other_writers.require_one_owner(view, call.caller, spec, old.spec if old else None)
    claims = [_claim(spec, view.service_by_name(spec.name)) for spec in body.services]
    await _require_harmless(call, claims, imported=body.imported)
    return Nothing()


async def check_service(call: ApiCall, spec: ServiceSpec, old: Service | None) -> None:
    """Raise FailedPrecondition if a service of a stack would harm a Compose project."""
    # Our command line has asked for the whole stack at once, unless it may not.
    was_checked = call.caller.is_admin and bool(call.query.get("deployment"))
    if STACK_LABEL in spec.labels and not was_checked:
        await _require_harmless(call, [_claim(spec, old)], imported="")


def _claim(spec: ServiceSpec, old: Service | None) -> _Claim:
    mounts = compose_projects.newly_written(spec, old.spec if old else None)
    ports = () if OVERRIDE.name in spec.labels else port_conflicts.newly_taken(spec, old)
    return _Claim(spec, mounts, ports)


async def _require_harmless(call: ApiCall, claims: Sequence[_Claim], *, imported: str) -> None:
    if not any(claim.mounts or claim.ports for claim in claims):
        return
    found = [_without(projects, imported) for projects in await _ask_nodes(call)]
    view = call.unfiltered.view()
    for claim in claims:
        for refusal in _data_refusals(view, claim, found):
            raise refusal
    for claim in claims:
        for refusal in _port_refusals(claim, found):
            raise refusal


async def _ask_nodes(call: ApiCall) -> list[_NodeProjects]:
    """Fetch Compose's containers and volumes from each node that answers in time."""
    found: list[_NodeProjects] = []
    own_id = call.backend.local_state().node_id

    async def get(node: Node, target: str) -> Json:
        with suppress(SwarmletError):  # an older node lists its volumes, but no containers
            engine = call.engine if node.id == own_id else await call.backend.engine_of(node.id)
            answer = await engine.request("GET", target, seconds=_ASK_WITHIN)
            return msgspec.json.decode(answer.body)
        return None

    async def ask(node: Node) -> None:
        containers = await get(node, LIST_COMPOSE_CONTAINERS) or ()
        volumes = (await get(node, _LIST_VOLUMES) or {}).get("Volumes") or []
        found.append(_NodeProjects(node, list(filter(_is_in_use, containers)), volumes))

    nodes = call.unfiltered.view().nodes()
    with trio.move_on_after(_ASK_WITHIN):
        await for_each_node([n for n in nodes if n.status.state is NodeState.READY], ask)
    return sorted(found, key=lambda projects: projects.node.display_name)


def _is_in_use(container: Json) -> bool:
    """Whether a project runs a container, or would start it again."""
    if not project_of(container):
        return False
    is_left_over = compose_projects.is_one_off(container) or compose_projects.is_imported(container)
    return not (is_left_over and is_stopped(container))


def _without(projects: _NodeProjects, name: str) -> _NodeProjects:
    containers = [c for c in projects.containers if project_of(c) != name]
    volumes = [v for v in projects.volumes if v["Labels"][PROJECT_LABEL] != name]
    return _NodeProjects(projects.node, containers, volumes)


def _data_refusals(
    view: StoreView, claim: _Claim, found: Sequence[_NodeProjects]
) -> Iterator[FailedPrecondition]:
    for projects in found:
        for mount in claim.mounts:
            for container in projects.containers:
                if compose_projects.takes_data(claim.spec, mount, container):
                    yield _in_use(claim.spec, mount, project_of(container), projects.node)
            for volume in projects.volumes:
                if _is_taken_unasked(view, claim.spec, mount, volume):
                    yield _left_by_compose(claim.spec, volume, projects.node)


def _is_taken_unasked(view: StoreView, spec: ServiceSpec, mount: Mount, volume: Json) -> bool:
    """Whether a service would take a volume that ``docker compose down`` has left.

    A Compose file would find its volumes, but not its folders such as ./data. An ordinary stack
    has always taken such volumes, and still does.
    """
    if AS_COMPOSE_LABEL not in spec.labels or not is_declared(mount):
        return False
    if volume["Name"] != mount.source or parse_volume(volume).storage:
        return False
    return view.volumes.get(mount.source) is None


def _in_use(spec: ServiceSpec, mount: Mount, project: str, node: Node) -> FailedPrecondition:
    kind = "volume" if mount.type == "volume" else "path"
    other = "another name" if spec.labels.get(STACK_LABEL) == project else f"another {kind}"
    return FailedPrecondition(
        f"service {spec.name} would write to the {kind} {mount.source}, which the Compose project "
        f"{project} uses on node {node.display_name}",
        advice=f"to try it beside that project, give the stack {other}; to move the project in "
        f"with its data: swarmlet import USER@{node.display_name} --project {project}",
    )


def _left_by_compose(spec: ServiceSpec, volume: Json, node: Node) -> FailedPrecondition:
    name = volume["Name"]
    host = node.display_name
    return FailedPrecondition(
        f"service {spec.name} would take the volume {name}, which the Compose project "
        f"{volume['Labels'][PROJECT_LABEL]} has left on node {host}",
        advice="to start empty, choose another name; to move in with all data, run docker compose "
        f"create there, then swarmlet import; to take only this volume: swarmlet volume move "
        f"{name} {host} --from {host}",
    )


def _port_refusals(claim: _Claim, found: Sequence[_NodeProjects]) -> Iterator[FailedPrecondition]:
    hosts = [
        HostListeners(node.display_name, node.status.addr, [*compose_projects.listeners_of(own)])
        for node, own, _ in found
    ]
    for conflict in port_conflicts.conflicts_of(claim.spec, claim.ports, hosts):
        yield FailedPrecondition(
            f"service {claim.spec.name} would take the clients of the Compose project "
            f"{conflict.program}, which has port {conflict.port}/{conflict.protocol} on "
            f"{conflict.node_list}",
            advice="publish another port, or move the project in with swarmlet import; to take "
            f"the port all the same, add the service label {OVERRIDE.name}=true",
        )
