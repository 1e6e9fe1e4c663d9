"""Plans and problems know which nodes the names of sites point to."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.measured import route_problem
from swarmlet.features.https.proxy.core.messages import HealthStatus, ProxyCheck
from swarmlet.features.https.status.core.survey import RouteSurvey
from swarmlet.features.https.status.core.visitors import node_visitors
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model.https.settings import NODES
from swarmlet.model.objects import ADDRESS_PLUGIN, NodeState, NodeStatus, Plugin
from swarmlet.model.problems import Severity
from swarmlet.model.specs import Availability
from swarmlet.state.commands import ChangeNodes, DeleteNode, NodeChange

from tests.fakes.routes import routed
from tests.fakes.world import World, a_network
from tests.unit.features.https.status.test_survey import MISSING, SERVING, SHOP, node
from tests.unit.features.problems.test_survey import disks, surveyor

A, B, PUBLIC_B, FLOATING, CDN = "10.0.0.1", "10.0.0.2", "192.0.2.2", "192.0.2.9", "198.51.100.1"
ON_A = replace(SERVING, addresses=(FLOATING,))
ON_B = replace(SERVING, addresses=(FLOATING, PUBLIC_B))


def current_node(name, addr, check):
    plain = node(name, addr)
    plugins = tuple(Plugin(type=ADDRESS_PLUGIN, name=address) for address in check.addresses)
    description = replace(plain.description, plugins=plugins, checks_readiness=True)
    return replace(plain, description=description)


@pytest.fixture
def world():
    world = World()
    world.nodes(current_node("a", A, ON_A), current_node("b", B, ON_B))
    world.networks(a_network("ingress"))
    world.service(routed("web", SHOP))
    world.run()
    return world


def with_status(check, **fields):
    return replace(check, status=replace(check.status, **fields))


def checked(check, *, fails=False, age=600.0, is_watched=True):
    return with_status(check, health=HealthStatus(fails, age, is_watched))


def survey(world, addresses=(A,), a=ON_A, b=ON_B):
    found = {} if addresses is None else {SHOP: addresses}
    return RouteSurvey(world.store, {"a": a, "b": b}, found)


def without_b(world, *arguments, **checks):
    return node_visitors(world.store, survey(world, *arguments, **checks), world.store.node("b"))


def routes(world, *arguments, **checks):
    return list(survey(world, *arguments, **checks).routes_of(world.store, world.found()))


@pytest.mark.parametrize(
    ("addresses", "checks", "line"),
    [
        ((B,), {}, f"interrupts {SHOP}: DNS leads visitors only to b"),
        ((PUBLIC_B,), {"b": checked(ON_B)}, f"interrupts {SHOP}: DNS leads visitors only to b"),
        ((A, B), {}, f"interrupts {SHOP}: DNS leads some visitors to b"),
        ((A, B), {"b": checked(ON_B)}, f"may interrupt {SHOP}: DNS leads some visitors to b, "),
        ((CDN,), {}, f"may interrupt {SHOP}: a router, load balancer or CDN"),
        ((CDN,), {"a": MISSING}, f"interrupts {SHOP}: no other node serves routes"),
        ((CDN,), {"a": checked(ON_A, fails=True), "b": checked(ON_B)}, f"interrupts {SHOP}: no "),
        ((CDN,), {"b": checked(ON_B)}, f"interrupts {SHOP}: no other node passes"),  # a runs 0.4
        (None, {}, f"may interrupt {SHOP}: the lookup in DNS failed"),
    ],
)
def test_a_site_that_needs_a_node_is_listed_among_the_effects_of_its_absence(
    world, addresses, checks, line
):
    (found,) = without_b(world, addresses, **checks).lines()
    assert found.startswith(line)


@pytest.mark.parametrize(
    ("addresses", "check"), [((A,), ON_B), ((FLOATING,), ON_B), ((CDN,), checked(ON_B)), ((), ON_B)]
)
def test_a_site_that_does_not_need_a_node_is_not_listed_as_interrupted(world, addresses, check):
    assert without_b(world, addresses, a=checked(ON_A), b=check).lines() == []


@pytest.mark.parametrize(
    ("a", "b", "seconds"),
    [
        pytest.param(ON_A, checked(ON_B, age=1, is_watched=False), 0, id="no load balancer"),
        pytest.param(ON_A, checked(ON_B, age=20), 40, id="changed lately"),
        pytest.param(ON_A, checked(ON_B), 0, id="changed long ago"),
        pytest.param(ON_A, checked(ON_B, fails=True), 60, id="has yet to change"),
        pytest.param(checked(ON_A), checked(ON_B, age=1, is_watched=False), 59, id="just booted"),
        pytest.param(checked(ON_A), MISSING, 0, id="no proxy"),
        pytest.param(MISSING, checked(ON_B, age=20), 0, id="the only proxy"),
    ],
)
def test_load_balancers_get_the_full_waiting_time_after_the_health_path_changes(
    world, a, b, seconds
):
    assert without_b(world, a=a, b=b).notice_left == seconds


@pytest.mark.parametrize(
    ("addresses", "severity"),
    [
        ((B,), Severity.OUTAGE),
        ((PUBLIC_B,), Severity.OUTAGE),
        ((A, PUBLIC_B), Severity.DEGRADED),
        ((A,), None),
        ((FLOATING,), None),
        ((CDN,), None),
    ],
)
def test_the_severity_of_a_sites_outage_depends_on_how_many_of_its_addresses_are_down(
    world, addresses, severity
):
    down = NodeStatus(state=NodeState.DOWN, addr=B)
    world.ok(ChangeNodes(changes=(NodeChange(id="b", status=down),)))
    problem = route_problem(world.store, world.found(), routes(world, addresses, b="no answer"))
    assert (problem.severity if problem else None) == severity


@pytest.mark.parametrize(("age", "verb"), [(20, "may interrupt"), (600, "interrupts")])
def test_a_site_counts_as_interrupted_if_its_dns_points_to_a_drained_node_for_too_long(
    world, age, verb
):
    found = survey(world, (A, B), b=checked(ON_B, fails=True, age=age))
    b = world.store.node("b")
    drained = replace(b, spec=replace(b.spec, availability=Availability.DRAIN))
    (line,) = node_visitors(world.store, found, drained).lines()
    assert line.startswith(f"{verb} {SHOP}: DNS leads some visitors to b")


def test_a_rehearsal_does_not_advise_to_change_dns(world, monkeypatch):
    monkeypatch.setattr(type(world.store), "is_rehearsal", True)
    world.node_state("b", NodeState.DOWN)
    found = routes(world, (PUBLIC_B,), b="no answer")
    assert route_problem(world.store, world.found(), found) is None


@pytest.mark.parametrize("has_server", [False, True])
def test_a_name_that_points_to_a_node_without_the_proxy_is_fine_if_another_server_runs_there(
    world, has_server, monkeypatch
):
    monkeypatch.setattr(type(world.store), "cluster_labels", {NODES.name: "node.hostname==a"})
    (route,) = routes(world, (B,), b=ProxyCheck(has_other_server=has_server))
    assert route.dns.is_unreachable != has_server


async def test_an_outage_outlasts_a_failed_lookup_and_the_removal_of_its_node(
    world, autojump_clock
):
    checker = mock.Mock(RouteChecker)
    checker.survey.side_effect = lambda *_: survey(world, None, b="no answer")
    problems = surveyor(world, mock.AsyncMock(return_value=disks(50)), checker)
    world.pass_time(60)

    async def titles(lookups):
        checker.look_up.return_value = lookups
        return [problem.title for problem in await problems()]

    assert await titles({SHOP: (PUBLIC_B,)}) == []
    checker.look_up.assert_not_called()
    outage = [f"visitors cannot reach https://{SHOP}"]
    world.node_state("b", NodeState.DOWN)
    assert await titles({SHOP: (PUBLIC_B,)}) == outage
    assert await titles({}) == outage
    world.ok(DeleteNode(id="b", expect=world.store.node("b").version))
    assert await titles({SHOP: (PUBLIC_B,)}) == outage
    assert await titles({SHOP: (A,)}) == []


@pytest.mark.parametrize(
    ("version", "lacks_http2"),
    [
        ("2.4.30-0ubuntu0.22.04.1", True),
        ("2.8.14-c23fe91", True),
        ("2.8.16-0ubuntu0.24.04.1", False),
        ("3.0.5-8e879a5", True),
        ("3.0.11-1+deb13u1", False),
        ("3.1.7", True),
        ("3.10-dev1", False),
    ],
)
def test_a_route_names_the_nodes_that_offer_it_without_http2(world, version, lacks_http2):
    (route,) = routes(world, b=with_status(ON_B, version=version))
    assert route.http1_nodes == (("a", "b") if lacks_http2 else ("a",))


@pytest.mark.parametrize("option", [{"http2": "true"}, {"protocol": "h2c"}, {"tls": "off"}])
def test_a_route_that_has_chosen_its_protocol_is_not_downgraded(world, option):
    world.update(routed("web", SHOP, **option))
    assert routes(world)[0].http1_nodes == ()
