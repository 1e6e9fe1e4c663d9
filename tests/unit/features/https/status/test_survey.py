"""The report about a route follows from its tasks, the checks of nodes and DNS."""

import socket
import threading

import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.problems.measured import route_problem
from swarmlet.features.https.proxy.core.messages import ProxyCheck, ProxyStatus
from swarmlet.features.https.status import node as lookups
from swarmlet.features.https.status.core.proxies import check_report
from swarmlet.features.https.status.core.survey import RouteSurvey, service_notes
from swarmlet.model.https.reports import NameState, ProxyState
from swarmlet.model.objects import NodeState
from swarmlet.model.problems import Severity
from swarmlet.state.commands import PutSecret

from tests.fakes.routes import route_labels, routed
from tests.fakes.world import World, a_network, a_node, a_secret, a_service

SHOP = "shop.example.com"
SERVING = ProxyCheck(status=ProxyStatus(version="2.6", routes=("web.0",)))
MISSING = ProxyCheck(status=ProxyStatus(problem="HAProxy is not installed"))


def node(name, addr, network_version=1):
    plain = a_node(name, addr=addr)
    description = replace(plain.description, hostname=name, network_version=network_version)
    return replace(plain, description=description)


@pytest.fixture
def world():
    world = World()
    world.nodes(node("a", "10.0.0.1"), node("b", "10.0.0.2"))
    world.networks(a_network("ingress"))
    world.service(routed("web", SHOP, redirect_from="www.example.com"))
    world.run()
    return world


def survey(world, a=SERVING, b=SERVING, addresses=("10.0.0.1",)):
    """The report about the route's first name, and the faults that ``service why`` lists."""
    found = {} if addresses is None else {SHOP: addresses}
    result = RouteSurvey(world.store, {"a": a, "b": b}, found)
    route, _ = result.routes_of(world.store, world.found())
    return route, [line for topic, line in service_notes([route], result.nodes) if topic == "http"]


def with_closed(*tasks):
    status = replace(SERVING.status, closed_ports={task.id: (8080,) for task in tasks})
    return replace(SERVING, status=status)


def test_working_route_has_no_fault(world):
    route, faults = survey(world)
    assert (route.ready_tasks, route.serving_nodes, faults) == (3, ("a", "b"), [])
    assert route.certificate.state == "pending"


def test_a_proxy_that_still_serves_a_routes_earlier_host_name_counts_as_loading(world):
    def with_name(host):
        status = replace(SERVING.status, urls={"web.0": (f"https://{host}",)}, certified=(SHOP,))
        return ProxyCheck(status=status)

    for old in list(world.store.nodes()):
        world.nodes(replace(old, description=replace(old.description, checks_readiness=True)))
    route, _ = survey(world, a=with_name(SHOP), b=with_name("old.example.com"))
    assert route.loading_nodes == ("b",)


@pytest.mark.parametrize(
    ("check", "fault"),
    [
        (MISSING, "routes are not served on b: HAProxy is not installed"),
        ("it does not answer", "the proxy could not be checked on b: it does not answer"),
        (ProxyCheck(status=ProxyStatus(version="2.6")), "it is not loaded yet on b"),
        (replace(MISSING, installed="1.8.27"), "version 1.8.27; routes need 2.4 or later"),
        (replace(SERVING, closed_by={80: "x", 443: "x"}), "80/tcp and 443/tcp are refused by x"),
    ],
)
def test_node_that_does_not_serve_is_named_with_its_reason(world, check, fault):
    route, (line,) = survey(world, b=check)
    assert route.serving_nodes == ("a",)
    assert fault in line


def test_tasks_that_predate_the_first_route_and_have_no_network_are_not_ready():
    world = World()
    world.nodes(node("a", "10.0.0.1"), node("b", "10.0.0.2"))
    world.networks(a_network("ingress"))
    world.service(a_service("web"))
    world.run()
    world.update(routed("web", SHOP, redirect_from="www.example.com"))
    route, (fault,) = survey(world)
    assert route.ready_tasks == 0
    assert "3 of its tasks are in no network" in fault


def test_older_node_is_named_and_a_node_that_is_down_is_not(world):
    world.nodes(node("b", "10.0.0.2", network_version=0))
    assert "on b: it runs an older swarmlet" in survey(world, b="no such call")[1][0]
    world.node_state("b", NodeState.DOWN)
    assert survey(world, b="no answer")[1] == []


def test_tasks_on_a_node_that_is_down_are_not_ready(world):
    on_a = len(world.store.tasks_on_node("a"))
    world.node_state("b", NodeState.DOWN)
    assert survey(world, b="no answer")[0].ready_tasks == on_a < 3


def test_route_without_any_proxy_is_a_fault_even_before_a_node_reports_a_problem(world):
    assert survey(world, ProxyCheck(), ProxyCheck())[0].problems == ("no node serves it",)


def test_tasks_that_do_not_listen_are_not_ready(world):
    tasks = world.running()
    route, (line,) = survey(world, with_closed(*tasks), with_closed(*tasks))
    assert (route.ready_tasks, "no task accepts connections on port 8080" in line) == (0, True)
    route, (line,) = survey(world, with_closed(tasks[0]))
    assert (route.ready_tasks, "a cannot connect to port 8080" in line) == (3, True)


def test_certificate_that_a_proxy_refuses_is_a_fault(world):
    check = replace(SERVING, status=replace(SERVING.status, refused_certificates={SHOP: "weak"}))
    assert survey(world, check)[0].problems == ("the proxy on a refuses its certificate: weak",)


def test_a_firewall_that_might_block_clients_gives_a_hint_and_not_a_problem():
    report = check_report("a", replace(SERVING, suspects=("ufw",)))
    assert (report.state, report.problem) == (ProxyState.RUNNING, "")
    assert (report.hint[:7], report.advice[:21]) == ("ufw may", "sudo ufw allow 80/tcp")


@pytest.mark.parametrize(
    ("addresses", "state", "summary"),
    [
        (("10.0.0.1", "2001:db8::1"), NameState.NODES, "a"),
        (("10.0.0.1", "192.0.2.9"), NameState.ELSEWHERE, "a, 192.0.2.9"),
        (("127.0.0.1",), NameState.ELSEWHERE, "127.0.0.1"),
        (("10.0.0.1", "10.0.0.2"), NameState.WRONG_NODE, "a, b"),
        ((), NameState.MISSING, "no address"),
        (None, NameState.UNKNOWN, "unknown"),
    ],
)
def test_name_is_compared_with_all_addresses_of_the_nodes(world, addresses, state, summary):
    check = replace(SERVING, addresses=("127.0.0.1", "2001:db8::1"))
    dns = survey(world, check, MISSING, addresses)[0].dns
    assert (dns.state, dns.summary) == (state, summary)


@pytest.mark.trio
async def test_lookups_end_at_their_timeout_with_what_was_found(monkeypatch):
    released, asked = threading.Event(), []
    errors = {b"gone.test": socket.EAI_NONAME, b"broken.test": socket.EAI_AGAIN}

    def getaddrinfo(host, *_, **__):
        asked.append(host)
        if host == b"slow.test":
            released.wait()
        if host in errors:
            raise socket.gaierror(errors[host], "failed")
        return [(0, 0, 0, "", (address, 0)) for address in ("2001:db8::1", "192.0.2.1")]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    names = ["*.a.test", "gone.test", "broken.test", "shop.localhost"]
    expected = {"*.a.test": ("192.0.2.1", "2001:db8::1"), "gone.test": ()}
    assert await lookups.resolve_all(names, trio.CapacityLimiter(32)) == expected
    assert sorted(asked) == [b"broken.test", b"gone.test", b"swarmlet-check.a.test"]
    monkeypatch.setattr(lookups, "LOOKUP_TIMEOUT", 0.01)
    assert await lookups.resolve_all(["slow.test"], trio.CapacityLimiter(32)) == {}
    released.set()


def test_guards_are_listed_and_a_node_that_cannot_serve_them_needs_an_upgrade(world):
    world.update(routed("web", SHOP, redirect_from="www.example.com", allow="::1"))
    route, (line,) = survey(world, b=ProxyCheck(status=ProxyStatus(version="2.6")))
    assert route.guards == ("allow",)
    assert line.endswith("a guard needs a newer swarmlet on b; upgrade it there")


@pytest.mark.parametrize(
    ("guard", "reason"),
    [
        ({"login": "sso/"}, "login service sso does not exist"),
        ({"password": "secret:gone"}, "secret gone is gone, or has no passwords"),
        ({"password": "secret:key"}, "secret key is gone, or has no passwords"),
        ({"password": "secret:users", "login": "name-web/"}, None),
    ],
)
def test_a_route_whose_authentication_cannot_work_is_reported_as_an_outage(world, guard, reason):
    for secret in (a_secret("key"), a_secret("users", data=b"ann:x")):
        world.do(PutSecret(secret=secret, expect=0))
    world.update(routed("web", SHOP, redirect_from="www.example.com", **guard))
    world.run()
    problem = route_problem(world.store, world.found(), [survey(world)[0]])
    expected = reason and (Severity.OUTAGE, f"nobody can enter: {reason}")
    assert (problem and (problem.severity, problem.reason)) == expected


@pytest.mark.parametrize("scale", [{}, {"swarmlet.scale.min": "0", "swarmlet.scale.max": "1"}])
@pytest.mark.parametrize(
    ("replicas", "reason"), [(0, "is scaled to 0"), (2, "accepts no connections on port 81")]
)
def test_a_broken_login_service_is_an_outage_also_for_a_sleeping_service(
    world, scale, replicas, reason
):
    world.service(a_service("sso", replicas=replicas, labels=route_labels("sso.test")))
    labels = route_labels(SHOP, redirect_from="www.example.com", login="name-sso:81/") | scale
    world.update(a_service("web", replicas=0 if scale else 3, labels=labels))
    world.run()
    closed = {task.id: (81,) for task in world.store.active_tasks("sso")}
    check = replace(SERVING, status=replace(SERVING.status, closed_ports=closed))
    problem = route_problem(world.store, world.found(), [survey(world, check)[0]])
    assert problem.severity is Severity.OUTAGE
    assert problem.reason == f"nobody can enter: login service name-sso {reason}"


def test_service_why_says_that_a_route_is_in_maintenance(world):
    world.update(routed("web", SHOP, redirect_from="www.example.com", maintenance="true"))
    assert dict(service_notes([survey(world)[0]], []))["route"].endswith("guarded by maintenance")
