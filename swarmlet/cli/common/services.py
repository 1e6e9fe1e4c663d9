"""Fetches services and prints their table, for ``service`` and ``stack`` commands."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import UnsupportedCommand
from swarmlet.client.api import encode_filters, if_route_is_unknown
from swarmlet.client.objects import get_editable, list_editable, write_spec
from swarmlet.client.typed import ask, find
from swarmlet.display import ports
from swarmlet.display.cells import format_mode, mode_of, short_image
from swarmlet.model.api.docker.services import SERVICES, ApiService, EditableService
from swarmlet.model.api.services import CHECK_START, START, STOP, StartQuery
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.json_types import Json, JsonObject
from swarmlet.model.naming import SCALE_CURRENT_LABEL, SIDECAR_LABEL, STACK_LABEL
from swarmlet.model.publish_addresses import named_addresses
from swarmlet.model.specs import PortConfig
from swarmlet.model.stack_dialect import stack_command

COLUMNS: Final = (
    Column("ID", "ID", 4),
    Column("NAME", "Name", 0),
    Column("MODE", "Mode", 3),
    Column("REPLICAS", "Replicas"),
    Column("IMAGE", "Image", 2),
    Column("PORTS", "Ports", 5),
)
FILTERS: Final = ("id", "label", "mode", "name")

#: The most routes of a service in a row of a list.
_LISTED_ROUTES: Final = 3


def fetch_services(app: App, query: Mapping[str, str] | None = None) -> list[EditableService]:
    """Fetch services with their task counts, in natural order of names (web2 before web10)."""
    services = list_editable(app.client, SERVICES, {"status": "true", **(query or {})})
    return sorted(services, key=lambda service: _natural_sort_key(service.details.spec.name))


def list_services(app: App, query: Mapping[str, str] | None = None) -> list[ApiService]:
    return [service.details for service in fetch_services(app, query)]


def list_stopped_services(app: App) -> list[ApiService]:
    # A manager before 0.6 sends all services.
    return [service for service in list_services(app, {"only": "stopped"}) if service.stopped]


def list_exposed_services(app: App) -> list[ApiService]:
    """The services with a route or a port, without task counts; from an older manager, all."""
    return list_services(app, {"only": "exposed", "status": "false"})


def fetch_stack_services(app: App, name: str) -> list[EditableService]:
    return fetch_services(app, encode_filters(label=[f"{STACK_LABEL}={name}"]))


def list_stack_services(app: App, name: str) -> list[ApiService]:
    return [service.details for service in fetch_stack_services(app, name)]


def advised_command(app: App, stack: str, words: str) -> str:
    """``stack_command`` for a stack as it is deployed now."""
    return stack_command(stack, (each.spec for each in list_stack_services(app, stack)), words)


def fetch_service(app: App, name: str) -> EditableService:
    """Fetch one service by name, ID or unique ID prefix."""
    return get_editable(app.client, SERVICES, name)


def get_service(app: App, name: str) -> ApiService:
    return fetch_service(app, name).details


def write_service(
    app: App,
    service: EditableService,
    spec: JsonObject,
    headers: Mapping[str, str] | None = None,
    **query: str,
) -> Json:
    """Give a service a new spec, unless it has changed since it was read. Raises RemoteError."""
    return write_spec(app.client, SERVICES, service.details, spec, headers, **query)


def set_stopped(app: App, service_id: str, *, stopped: bool, force: bool = False) -> None:
    """Stop a service or start it, without waiting. Raises RemoteError or UnsupportedCommand."""
    too_old = UnsupportedCommand(
        "this manager's release of swarmlet cannot stop and start services",
        advice="upgrade swarmlet on all managers, or use swarmlet service scale",
    )
    with if_route_is_unknown(too_old):
        if stopped:
            ask(app.client, STOP, id=service_id)
        else:
            ask(app.client, START, StartQuery(force=force), id=service_id)


def require_startable(app: App, services: Iterable[ApiService]) -> None:
    """Raise RemoteError if a stopped service lacks its data, before any of them is changed."""
    for service in services:
        if service.stopped:
            find(app.client, CHECK_START, id=service.id)


def _natural_sort_key(name: str) -> list[tuple[int, str]]:
    return [(int(p), "") if p.isdigit() else (-1, p) for p in re.split(r"(\d+)", name) if p]


def print_services(app: App, services: Sequence[ApiService]) -> None:
    rows = [_row(service, no_trunc=app.no_trunc) for service in services]
    print_table(app, COLUMNS, rows, key="ID")


def _row(service: ApiService, *, no_trunc: bool) -> TableRow:
    image = service.spec.task_template.container.image
    return {
        "ID": service.id if no_trunc else service.id[:SHORT_ID],
        "Name": service.spec.name,
        "Mode": format_mode(mode_of(service.spec)),
        "Replicas": format_replicas(service),
        "Image": image if no_trunc else short_image(image),
        "Ports": ", ".join(
            filter(None, (format_ports(service), format_routes(service, no_trunc=no_trunc)))
        ),
    }


def format_replicas(service: ApiService) -> str:
    """Format the REPLICAS column: ``2/3``, with completions, autoscaling or a limit per node."""
    spec = service.spec
    counts = service.service_status
    text = f"{counts.running_tasks}/{counts.desired_tasks}"
    if service.stopped:
        return f"{text} (stopped)"
    if spec.is_job:
        done = counts.completed_tasks
        return f"{text} ({done}/{service.completions(counts.desired_tasks + done)} completed)"
    if main := spec.labels.get(SIDECAR_LABEL):
        return f"{text} (sidecar of {main})"
    text += _format_autoscaling(spec.labels)
    limit = spec.task_template.effective_placement.max_replicas
    return f"{text} (max {limit} per node)" if limit else text


def _format_autoscaling(labels: Mapping[str, str]) -> str:
    current = labels.get(SCALE_CURRENT_LABEL)
    if current is None:
        return ""
    from swarmlet.model import autoscaling  # noqa: PLC0415 - only such a service needs it

    bounds = autoscaling.replica_range(labels)
    if bounds is None:
        return ""
    state = ", paused" if autoscaling.PAUSED.read(labels) else ""
    if current == "0":
        state = ", stopped" if bounds[0] else ", asleep"
    return f" (auto {bounds[0]}-{bounds[1]}{state})"


def ports_by_address(
    labels: Mapping[str, str], published: Iterable[PortConfig]
) -> dict[tuple[str, ...], list[PortConfig]]:
    """Group a service's ports by the addresses that they are limited to; () means all."""
    groups: dict[tuple[str, ...], list[PortConfig]] = {}
    for port in sorted(published, key=ports.single_port):
        addresses = named_addresses(labels, port.key)
        groups.setdefault(tuple(addresses.shown if addresses else ()), []).append(port)
    return groups


def format_addresses(addresses: Iterable[str]) -> str:
    return "|".join(addresses) or "*"


def format_ports(service: ApiService) -> str:
    groups = ports_by_address(service.spec.labels, service.ports).items()
    return ", ".join(ports.format_ports(group, format_addresses(at)) for at, group in groups)


def format_routes(service: ApiService, *, no_trunc: bool = True) -> str:
    """Format the routes of a service, or only the first few: ``https://shop.example.com->8080``."""
    texts = [f"{url}->{route.port}" for route in service.endpoint.routes for url in route.urls]
    omitted = 0 if no_trunc else max(0, len(texts) - _LISTED_ROUTES)
    return ", ".join(texts[: len(texts) - omitted]) + (f" and {omitted} more" if omitted else "")


def count_by_stack(app: App) -> list[tuple[str, int]]:
    """The names of all stacks in order, each with the number of its services."""
    return [(name, len(members)) for name, members in list_stacks(app).items()]


def list_stacks(app: App) -> dict[str, list[ApiService]]:
    """The services of all stacks, in the order of the stacks' names."""
    stacks: dict[str, list[ApiService]] = {}
    for service in list_services(app, encode_filters(label=[STACK_LABEL])):
        if STACK_LABEL in service.spec.labels:
            stacks.setdefault(service.spec.labels[STACK_LABEL], []).append(service)
    return dict(sorted(stacks.items()))
