"""Fetches services and prints their table, for ``service`` and ``stack`` commands."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.table import SHORT_ID, Column, TableRow, print_table
from swarmlet.client.api import Json, RemoteError, quote_segment
from swarmlet.model import scaling
from swarmlet.model.naming import SIDECAR_LABEL
from swarmlet.model.publish_addresses import ADDRESS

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


def fetch_services(app: App, query: Mapping[str, str] | None = None) -> list[Json]:
    """Fetch services with their task counts, in natural order of names (web2 before web10)."""
    services = app.client.get("/services", {"status": "true", **(query or {})})
    return sorted(services or (), key=lambda s: _natural(str(s["Spec"]["Name"])))


def get_service(app: App, name: str) -> Json:
    """Fetch one service by name, ID or unique ID prefix."""
    return app.client.get(f"/services/{quote_segment(name)}")


def _natural(name: str) -> list[tuple[int, str]]:
    return [(int(p), "") if p.isdigit() else (-1, p) for p in re.split(r"(\d+)", name) if p]


def print_services(
    app: App, services: Sequence[Json], *, style: str, quiet: bool, no_trunc: bool
) -> None:
    """Print services as a list command prints them."""
    cells = [_row(service, no_trunc=no_trunc) for service in services]
    ids = [row["ID"] for row in cells] if quiet or app.quiet else None
    print_table(app, COLUMNS, cells, style=style, ids=ids, no_trunc=no_trunc)


def _row(service: Json, *, no_trunc: bool) -> TableRow:
    spec = service["Spec"]
    return {
        "ID": service["ID"] if no_trunc else service["ID"][:SHORT_ID],
        "Name": spec["Name"],
        "Mode": format_mode(spec),
        "Replicas": format_replicas(service),
        "Image": format_image(service, with_digest=no_trunc),
        "Ports": ", ".join(
            filter(None, (format_ports(service), format_routes(service, no_trunc=no_trunc)))
        ),
    }


def format_image(service: Json, *, with_digest: bool = False) -> str:
    """Return the image of a service, with its digest only if ``with_digest`` is set."""
    template = service["Spec"].get("TaskTemplate") or {}
    name = str((template.get("ContainerSpec") or {}).get("Image", ""))
    return name if with_digest else name.partition("@sha256:")[0]


def port_conflicts(app: App) -> Json:
    """Fetch the published ports that programs on the hosts also use; none from an old daemon."""
    try:
        return app.client.get("/swarmlet/port-conflicts") or ()
    except RemoteError:
        return ()


def has_mode(spec: Json, *modes: str) -> bool:
    """Whether a service spec has one of these modes, named as in the API: ``GlobalJob``."""
    return any((spec.get("Mode") or {}).get(mode) is not None for mode in modes)


def format_mode(spec: Json) -> str:
    """Return Docker's word for the mode of a service."""
    words = {"Global": "global", "ReplicatedJob": "replicated job", "GlobalJob": "global job"}
    return next((word for mode, word in words.items() if has_mode(spec, mode)), "replicated")


def format_replicas(service: Json) -> str:
    """Format the REPLICAS column: ``2/3``, with completions, autoscaling or a limit per node."""
    status = service.get("ServiceStatus") or {}
    desired = status.get("DesiredTasks", 0)
    text = f"{status.get('RunningTasks', 0)}/{desired}"
    if has_mode(service["Spec"], "ReplicatedJob", "GlobalJob"):
        done = status.get("CompletedTasks", 0)
        job = service["Spec"]["Mode"].get("ReplicatedJob") or {}
        return f"{text} ({done}/{job.get('TotalCompletions', desired + done)} completed)"
    if main := (service["Spec"].get("Labels") or {}).get(SIDECAR_LABEL):
        return f"{text} (sidecar of {main})"
    text += _format_autoscaling(service["Spec"].get("Labels") or {})
    placement = (service["Spec"].get("TaskTemplate") or {}).get("Placement") or {}
    limit = placement.get("MaxReplicas")
    return f"{text} (max {limit} per node)" if limit else text


def _has_own_labels(labels: Mapping[str, str]) -> bool:
    """Whether any label is swarmlet's. Without one, a list imports no declarations of labels."""
    return any(name.partition(".")[0] == "swarmlet" for name in labels)


def _format_autoscaling(labels: Mapping[str, str]) -> str:
    if not _has_own_labels(labels):
        return ""
    current, bounds = labels.get(scaling.CURRENT_LABEL), scaling.replica_range(labels)
    if current is None or bounds is None:
        return ""
    state = ", paused" if scaling.PAUSED.read(labels) else ""
    if current == "0":
        state = ", stopped" if bounds[0] else ", asleep"
    return f" (auto {bounds[0]}-{bounds[1]}{state})"


def limited_addresses(service: Json) -> list[str]:
    """Return the addresses that a service publishes on, IPv6 in brackets; empty means all."""
    labels = service["Spec"].get("Labels") or {}
    if not _has_own_labels(labels):
        return []
    text = labels.get(ADDRESS.name) or ""
    words = [word.strip(" []") for word in text.split(",") if word]
    return [f"[{word}]" if ":" in word else word for word in words]


def format_ports(service: Json) -> str:
    """Format the published ports of a service: ``*:8080->80/tcp, *:53->53/udp host``."""
    return ", ".join(f"{text} host" if host else text for text, host in port_ranges(service))


def routes_of(service: Json) -> Sequence[Json]:
    """The HTTP routes of a service that are in effect."""
    return (service.get("Endpoint") or {}).get("Routes") or ()


def format_routes(service: Json, *, no_trunc: bool = True) -> str:
    """Format the routes of a service, or only the first few: ``https://shop.example.com->8080``."""
    texts = [f"{url}->{route['Port']}" for route in routes_of(service) for url in route["URLs"]]
    omitted = 0 if no_trunc else max(0, len(texts) - _LISTED_ROUTES)
    return ", ".join(texts[: len(texts) - omitted]) + (f" and {omitted} more" if omitted else "")


def port_ranges(service: Json) -> Iterator[tuple[str, bool]]:
    """Yield a service's port ranges as (``ADDRESS:8080->80/tcp``, whether in host mode)."""
    publish_address = "|".join(limited_addresses(service)) or "*"
    endpoint = (service.get("Endpoint") or {}).get("Ports")
    if endpoint is None:
        endpoint = (service["Spec"].get("EndpointSpec") or {}).get("Ports")
    for run in group_port_ranges(endpoint or ()):
        first, last = run[0], run[-1]
        # The engine binds ports in host mode, and ignores the address label.
        address = "*" if first.is_host_mode else publish_address
        published = format_port_range(first.published, last.published) if first.published else ""
        targets = format_port_range(first.target, last.target)
        yield f"{address}:{published}->{targets}/{first.protocol}", first.is_host_mode


class ServicePort(NamedTuple):
    """A published port, with its fields in sort order."""

    is_host_mode: bool
    protocol: str
    published: int
    target: int


def _port(port: Json) -> ServicePort:
    return ServicePort(
        port.get("PublishMode") == "host",
        port.get("Protocol") or "tcp",
        port.get("PublishedPort") or 0,
        port["TargetPort"],
    )


def group_port_ranges(ports: Sequence[Json]) -> list[list[ServicePort]]:
    """Group consecutive published ports whose targets are consecutive too, or all equal."""
    runs: list[list[ServicePort]] = []
    for port in sorted(map(_port, ports)):
        run = runs[-1] if runs else []
        steps = {run[-1].target - run[-2].target} if len(run) > 1 else {0, 1}
        if (
            run
            and run[-1].published
            and (*port[:2], port.published - 1) == run[-1][:3]
            and port.target - run[-1].target in steps
        ):
            run.append(port)
        else:
            runs.append([port])
    return runs


def format_port_range(first: int, last: int) -> str:
    """Format a port range as ``8000-8009``, or a single port as ``8000``."""
    return str(first) if first == last else f"{first}-{last}"
