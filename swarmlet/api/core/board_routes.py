"""Builds the dashboard's rows of HTTP routes, with their load, certificates and DNS records."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.control.certificates.status import CertificateState, certificate_status
from swarmlet.model.board import RouteRow
from swarmlet.model.forwarding import RouteRecord
from swarmlet.model.requests import RouteLoads, route_name
from swarmlet.model.route_reports import NameReport, NameState
from swarmlet.runtime.clock import format_time
from swarmlet.state.store import StoreView

_BAD_CERTIFICATES: Final = frozenset({CertificateState.WARNING, CertificateState.FAILED})
_BAD_NAMES: Final = frozenset({NameState.MISSING, NameState.WRONG_NODE})


class RouteFacts(NamedTuple):
    """The load of routes (None without a leader), and where the names looked up so far point."""

    loads: RouteLoads | None = None
    names: Mapping[str, NameReport] = {}


NO_FACTS: Final = RouteFacts()


def route_rows(view: StoreView, service_id: str, facts: RouteFacts) -> Iterator[RouteRow]:
    loads = facts.loads
    for route in view.routes.of(service_id):
        name, dns = route_name(route), facts.names.get(route.hosts[0])
        load = (loads or RouteLoads()).of(service_id, name)
        yield RouteRow(
            id=f"{service_id} {name}",
            name=name,
            service=service_id,
            port=route.port,
            aliases=route.names[1:],
            certificate="none" if route.plain else _certificate(view, route.hosts[0]),
            points_to=dns.summary if dns else "",
            problem=next(_problems(view, route, facts.names), ""),
            rate=None if loads is None else round(load.rate, 1),
            partial=bool(loads and loads.problem),
            requests=load.counts.finished,
            errors=load.counts.errors,
            p50=load.counts.percentile(0.5) or 0,
            p95=load.counts.percentile(0.95) or 0,
        )


def _certificate(view: StoreView, host: str) -> str:
    status = certificate_status(view, host)
    if status.state in {CertificateState.READY, CertificateState.WARNING}:
        return f"until {format_time(status.expires_at).partition(' ')[0]} ({status.issuer})"
    return status.state.value


def _problems(
    view: StoreView, route: RouteRecord, names: Mapping[str, NameReport]
) -> Iterator[str]:
    for host in route.names:
        if (dns := names.get(host)) and dns.state in _BAD_NAMES:
            yield f"{host} {dns.message}"
        if (
            not route.plain
            and (status := certificate_status(view, host)).state in _BAD_CERTIFICATES
        ):
            yield f"{host}: {status.message}"
