"""Finds the one-offs that outlast ``compose run``, and shows them as Compose's containers."""

from typing import Final

import msgspec
import trio

from swarmlet.api.core import compose_containers
from swarmlet.api.core.filters import Filters
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes.remote_containers import COMMAND_SECONDS
from swarmlet.control.one_offs import detached_one_offs, displaced
from swarmlet.errors import AlreadyExists, EngineError, NotFound
from swarmlet.model.api.one_offs import DetachedOneOff
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import Json
from swarmlet.model.objects import AttachedContainer, Service
from swarmlet.state.commands import DetachContainers
from swarmlet.state.lookup import find_service, node_name

#: Seconds for which a name is awaited. A node reports a removal a moment after ``docker rm``.
_FREED_WITHIN: Final = 2.0


async def list_detached(call: ApiCall, _: Nothing) -> list[DetachedOneOff]:
    """The one-offs of a service whose containers have outlasted ``compose run``."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return [
        DetachedOneOff(
            name=one_off.detached_as,
            container_id=container.container_id,
            node=node_name(view, container.node_id),
            running=container.running,
        )
        for container, one_off in detached_one_offs(view)
        if one_off.service_id == service.id and container.container_id
    ]


async def make_room(call: ApiCall, service: Service) -> None:
    """Delete the records of a service's oldest ended one-offs. Their nodes then remove them."""
    for container in displaced(call.unfiltered.view(), service):
        await call.backend.propose(DetachContainers(node_id=container.node_id, ids=(container.id,)))


async def require_own_name(call: ApiCall, ident: str, name: str) -> None:
    """Raise AlreadyExists if an earlier one-off has the name of this recorded one.

    Scripts rely on that, so that a long job does not run twice.
    """

    def first_holder() -> AttachedContainer | None:
        everybody = detached_one_offs(call.unfiltered.view())
        named = (container for container, one_off in everybody if one_off.detached_as == name)
        first = min(named, key=lambda container: container.created_at, default=None)
        return first if first is not None and first.id != ident else None

    with trio.move_on_after(_FREED_WITHIN), call.backend.changes() as next_change:
        while first_holder():
            await next_change()
    if holder := first_holder():
        raise AlreadyExists(
            f'the container name "{name}" is already in use by {holder.name}',
            advice=f"choose another, or remove that one: swarmlet as-docker docker rm {name}",
        )


async def list_entries(call: ApiCall, criteria: Filters) -> list[Json]:
    """The matching entries for ``GET /containers/json``. Raises Unavailable."""
    view = call.backend.view()
    own_node = call.backend.local_state().node_id
    wanted = []
    for container, one_off in detached_one_offs(view):
        labels = compose_containers.one_off_labels(view, one_off)
        is_wanted = compose_containers.may_match(criteria, one_off.detached_as, labels)
        if is_wanted and container.container_id and container.node_id not in view.down_nodes():
            wanted.append((container, one_off.detached_as, labels))
    entries = []
    for container, name, labels in wanted:
        engine = call.engine
        if container.node_id != own_node:
            engine = await call.backend.engine_of(container.node_id)
        path = f"/containers/{container.container_id}/json"
        try:
            answer = await engine.request("GET", path, seconds=COMMAND_SECONDS)
        except (NotFound, EngineError) as exc:
            if isinstance(exc, NotFound) or exc.status == NotFound.http_status:
                continue  # it was removed a moment ago
            raise
        details = msgspec.json.decode(answer.body)
        entry = compose_containers.one_off_entry(container, details, call.backend.now())
        entries.append(entry | {"Names": [f"/{name}"], "Labels": labels})
    return [entry for entry in entries if compose_containers.matches_entry(entry, criteria)]
