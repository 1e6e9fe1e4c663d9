"""The end of ``setup --restore``: waits for services, and lists what the user must still do."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.problems import fetch_problems_or_doubt
from swarmlet.cli.common.services import list_services
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.https.route import fetch_report
from swarmlet.cli.service import comeback
from swarmlet.client.system import get_swarm
from swarmlet.client.typed import ask
from swarmlet.model import rehearsal
from swarmlet.model.api import clients, recovery
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.https.reports import NameState, ProxyState, RouteReport, RoutesReport
from swarmlet.model.paths import name_first
from swarmlet.model.recovery import Chore, RecoveryStatus
from swarmlet.model.sidecars import main_name_in
from swarmlet.runtime.plain_text import one_line

#: Seconds for the proxies to serve the routes of services that run.
_ROUTES_WITHIN: Final = 30.0

#: The most names in one line.
_NAMED: Final = 12


def finish(app: App, context: str, addresses: Sequence[str]) -> None:
    """Follow a recovery to its end. Raises DidNotConverge if a service or data is not back.

    ``addresses`` are those by which the machines were reached.
    """
    try:
        status = _wait_for_data(app)
        faults = list(status.chores)
        services = _expected_services(app, {chore.service for chore in faults})
        failing = comeback.wait_until_back(app, services)
        faults += [
            _failing_chore(service, failing[service.spec.name])
            for service in services
            if service.spec.name in failing
        ]
    except KeyboardInterrupt:
        app.note("the cluster goes on by itself; swarmlet status shows how far it is")
        raise
    routes = _wait_for_routes(app, {chore.service for chore in faults})
    faults += _route_faults(routes, {chore.service for chore in faults})

    name = one_line(status.cluster_name)
    verdict = "is back in part" if faults else "is back, and its services run"
    app.note(f"\nThe cluster {name} {verdict}. Commands now use its context {context}.")
    chores = [*faults, *map(_paused_chore, filter(comeback.is_paused, services))]
    chores += _other_problems(app, {chore.service for chore in chores})
    if status.is_rehearsal:
        app.note(rehearsal.NOTICE)
    else:  # to move DNS or a pipeline is the one harm that a rehearsal could do
        chores += (*_dns_chores(routes, addresses), *_access_chores(app), *_lost_chores(status))
    if chores:
        app.note("\nLeft to you:")
    for chore in chores:
        app.note(f"  - {app.local_times(one_line(chore.text))}")
        if chore.advice:
            app.note(f"    {one_line(chore.advice)}")
    if faults:
        names = sorted({chore.service for chore in faults} - {""})
        what = f"not serving: {name_first(names, _NAMED)}" if names else "data is missing"
        raise DidNotConverge(
            f"the recovery is not complete; {what}",
            advice="see the list above; the same command checks again, and goes on",
        )


def _wait_for_data(app: App) -> RecoveryStatus:
    shown = set[str]()
    for status in poll(app, lambda: ask(app.client, recovery.SHOW)):
        lines = [f" ✓ {line}" for line in status.loaded] + [
            f" · {line} …" for line in status.loading
        ]
        for line in lines:
            if line not in shown:
                app.note(app.local_times(one_line(line)))
        shown.update(lines)
        if not status.is_busy:
            return status
    raise AssertionError("a poll without a limit does not end")


def _expected_services(app: App, blocked: Collection[str]) -> list[ApiService]:
    """The services that should be running now, and for which the recovery waits."""
    return [
        service
        for service in list_services(app)
        if comeback.should_serve(service)
        if (main_name_in(service.spec.labels) or service.spec.name) not in blocked
    ]


def _failing_chore(service: ApiService, reason: str) -> Chore:
    name = service.spec.name
    advice = f"swarmlet service why {name}"
    image = service.spec.task_template.container.image
    if "@" not in image:  # no registry was found to have it
        advice += f"; if only the lost machines had its image: swarmlet image push {image}"
    return Chore(
        text=f"service {name} does not run as asked: {reason}", advice=advice, service=name
    )


def _paused_chore(service: ApiService) -> Chore:
    name = service.spec.name
    return Chore(
        text=f"the update of service {name} was paused before the loss, and still is",
        advice=f"swarmlet service rollback {name}, or deploy it again",
        service=name,
    )


def _wait_for_routes(app: App, blocked: Collection[str]) -> RoutesReport:
    report = RoutesReport()
    for report in poll(app, lambda: fetch_report(app), _ROUTES_WITHIN):
        is_starting = any(node.state is ProxyState.STARTING for node in report.nodes)
        if not is_starting and not any(_route_faults(report, blocked)):
            break
    return report


def _route_faults(report: RoutesReport, blocked: Collection[str]) -> Iterator[Chore]:
    for route in report.routes:
        reason = _why_unserved(route)
        if reason and route.service not in blocked:
            text = f"{route.url} is not served: {reason}"
            yield Chore(text=text, advice="swarmlet route ls", service=route.service)


def _why_unserved(route: RouteReport) -> str:
    if route.problems:
        return route.problems[0]
    return "" if route.serving_nodes else "no node has a proxy for it"


def _other_problems(app: App, named: Collection[str]) -> Iterator[Chore]:
    """Yield advice for each listed problem that is not about one of the ``named`` services.

    Warnings are left to ``status``, since new copies of volumes take a while.
    """
    for problem in fetch_problems_or_doubt(app).found:
        is_named = bool(problem.service) and problem.service in named
        if problem.severity != "warning" and not is_named:
            yield Chore(text=f"{problem.title}: {problem.reason}", advice=problem.advice)


def _dns_chores(report: RoutesReport, addresses: Sequence[str]) -> Iterator[Chore]:
    is_right = {NameState.NODES, NameState.LOCALHOST}
    hosts = {r.host for r in report.routes if r.dns is None or r.dns.state not in is_right}
    if hosts:
        yield Chore(
            text=f"point the DNS records of {name_first(sorted(hosts), _NAMED)} at the new "
            f"machines: {', '.join(addresses)}",
            advice="or change the load balancer in front of them; swarmlet route ls checks it",
        )


def _access_chores(app: App) -> Iterator[Chore]:
    published = sorted(s.spec.name for s in list_services(app) if s.endpoint.ports)
    if published:
        yield Chore(text=f"give the clients of {name_first(published, _NAMED)} the new addresses")
    if names := sorted(client.name for client in ask(app.client, clients.LIST)):
        yield Chore(
            text=f"give the new managers' addresses to the clients: {name_first(names, _NAMED)}",
            advice="for each: swarmlet client renew NAME --credential",
        )
    if get_swarm(app.client).has_autolock:
        yield Chore(
            text="keep the key that unlocks the managers after a restart",
            advice="swarmlet unlock-key",
        )


def _lost_chores(status: RecoveryStatus) -> Iterator[Chore]:
    if status.lost_nodes:
        names = name_first(status.lost_nodes, _NAMED)
        yield Chore(
            text=f"keep {names} off: a machine that returns goes on with the old cluster",
            advice="if one does: swarmlet -H ssh://USER@HOST leave --force, then swarmlet node add "
            "USER@HOST; its volumes stay",
        )
