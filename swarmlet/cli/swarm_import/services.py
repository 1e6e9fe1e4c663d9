"""Changes services, on either side of an import, and waits for their tasks."""

from collections.abc import Callable, Collection
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import count_unended, poll, retry_on_conflict, wait_until_gone
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.swarm_import.core.swarm import ImportTask, SwarmService
from swarmlet.client.api import Client, encode_filters
from swarmlet.client.objects import (
    as_editable,
    write_spec,
)
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.json_types import Json

#: Seconds for a scheduler to choose nodes.
_PLACEMENT_TIMEOUT: Final = 60.0


def update_service(client: Client, ident: str, change: Callable[[Json], Json]) -> None:
    def update() -> None:
        service = client.get(f"/services/{ident}")
        version = {"version": str(decode(service, ApiObject).version.index)}
        client.post(f"/services/{ident}/update", change(service), version)

    retry_on_conflict(update)


def update_node(client: Client, ident: str, fields: Json) -> None:
    """Change fields of a node's spec, unless the node was removed."""

    def update() -> None:
        if document := client.find(f"/nodes/{ident}"):
            node = as_editable(NODES, document)
            write_spec(client, NODES, node.details, node.spec_json | fields)

    retry_on_conflict(update)


def list_tasks(client: Client, *service_ids: str) -> list[ImportTask]:
    """The tasks of these services, or of all services if none is named."""
    query = encode_filters(service=list(service_ids)) if service_ids else None
    return decode(client.get("/tasks", query), list[ImportTask])


def stop_in_swarm(app: App, client: Client, idents: Collection[str], limit: float | None) -> None:
    """Stop services of the Swarm, and wait until no node that is up runs one of their tasks."""
    # The second update replaces the previous spec, which ``docker service rollback`` would start.
    for ident in (*idents, *idents):
        update_service(
            client,
            ident,
            lambda s: SwarmService.parse(s, list_tasks(client, s["ID"])).stopped_spec(),
        )
    wait_for_stop(app, lambda: count_unended(client, idents), "the Swarm", limit)


def wait_for_stop(app: App, count: Callable[[], int], side: str, limit: float | None) -> None:
    """Wait until ``count()`` finds no more tasks. Raises DidNotConverge."""
    wait_until_gone(
        app,
        count,
        describe=lambda number: f"tasks that have yet to stop in {side}: {number}",
        late=lambda number: DidNotConverge(f"{number} tasks have not stopped in {side}"),
        limit=limit,
    )


def wait_for_nodes(app: App, client: Client, ident: str, count: int) -> list[tuple[int, str]]:
    """Wait until ``count`` tasks have a node, but not for ever; return their slots and nodes."""
    places: list[tuple[int, str]] = []
    for tasks in poll(app, lambda: list_tasks(client, ident), _PLACEMENT_TIMEOUT):
        placed = (t for t in tasks if t.node_id and t.desired_state in {"running", "ready"})
        places = sorted((task.slot, task.node_id) for task in placed)
        if len(places) >= count:
            break
    return places
