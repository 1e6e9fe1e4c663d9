"""The leader's measured problems end only by an answer of the node."""

import math
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.errors import Unavailable
from swarmlet.features.https.proxy.core.messages import ProxyStatus
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.core.proxies import ProxyCheck
from swarmlet.features.https.status.core.survey import RouteSurvey
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.features.problems.survey import DISK_SPACE, SURVEY_EVERY, TIMEOUT, NodeSurvey
from swarmlet.model.disks import DiskSpace
from swarmlet.model.https.requests import RequestCounts, RouteLoad, RouteLoads
from swarmlet.model.listeners import Listener
from swarmlet.model.node_faults import Fault, present_faults
from swarmlet.model.notifications.records import NotificationReceiver, ReportedProblem
from swarmlet.model.problems import NodeFindings
from swarmlet.model.specs import PortConfig
from swarmlet.rpc.legacy import LISTENERS
from swarmlet.state.commands import AddReceiver, DeleteNode, ReportProblems

from tests.fakes.nodes import feature_context
from tests.fakes.routes import route_labels, routed, routing_world
from tests.fakes.world import World, a_network, a_node, a_service


def surveyor(world, measure, *parts, findings=NodeFindings, delay=int, listeners=tuple, loads=None):
    async def call(_node, method, _request):
        if method is LISTENERS:
            return listeners()
        if method is DISK_SPACE:
            return await measure()
        await trio.sleep(delay())
        return findings()

    parts = (*parts, mock.Mock(RouteStatistics, fetch=mock.AsyncMock(return_value=loads)))
    context = feature_context(nodes=mock.Mock(call=call), now=lambda: world.now, parts=parts)
    survey, manager = NodeSurvey(context, 1), mock.MagicMock()
    manager.replica.view = world.store

    async def problems():
        await trio.sleep(SURVEY_EVERY)
        return await survey.problems(manager)

    return problems


def disks(free):
    return [DiskSpace(path="/", size=100, free=free)]


async def test_a_new_leader_keeps_a_full_disk_until_the_node_reports_room(autojump_clock):
    world = World()
    world.nodes(a_node("a"))
    [full] = await surveyor(world, mock.AsyncMock(return_value=disks(5)))()
    world.ok(AddReceiver(receiver=NotificationReceiver(name="r", url="u", form="json")))
    world.ok(ReportProblems(reported=(ReportedProblem(problem=full),)))
    problems = surveyor(
        world, mock.AsyncMock(side_effect=[Unavailable("no"), disks(12), disks(20)])
    )
    assert [len(await problems()) for _ in range(3)] == [1, 1, 0]
    gone = replace(world.store.reported_problems[full.id], gone_at=world.now)
    world.ok(ReportProblems(updated=(gone,)))
    assert await surveyor(world, mock.AsyncMock(side_effect=Unavailable("no")))() == []


async def test_an_unserved_route_is_blamed_on_the_missing_proxy_and_listed_until_served(
    autojump_clock,
):
    world = routing_world()
    node = a_node("a")
    world.nodes(replace(node, description=replace(node.description, network_version=1)))
    world.service(routed("web", "shop.test"))
    world.pass_time(60)
    world.ok(*(DeleteNode(id=n.id, expect=n.version) for n in world.store.nodes() if n.id != "a"))
    checks = [
        ProxyCheck(status=ProxyStatus(problem="HAProxy is not installed")),
        "it does not answer",
        ProxyCheck(status=ProxyStatus(version="2.6", routes=("web.0",))),
    ]
    checker = mock.Mock(RouteChecker)
    checker.look_up.return_value = {}
    checker.survey.side_effect = [RouteSurvey(world.store, {"a": check}, {}) for check in checks]
    problems = surveyor(world, mock.AsyncMock(return_value=disks(50)), checker)
    proxy, route = await problems()
    assert (proxy.reason, proxy.id in route.caused_by) == ("HAProxy is not installed", True)
    assert route.reason.endswith("no node serves it")
    assert [len(await problems()) for _ in range(2)] == [2, 0]


@pytest.mark.parametrize(
    ("field", "kind"),
    [("restart_reason", "restart-needed"), ("policy_problem", "policy-unenforced")],
)
async def test_a_finding_stays_listed_while_its_node_does_not_answer(autojump_clock, field, kind):
    world = World()
    world.nodes(a_node("a"))
    answers = [
        NodeFindings(**{field: "a reason"}),
        Unavailable("no"),
        NodeFindings(),
    ]
    problems = surveyor(
        world, mock.AsyncMock(return_value=disks(50)), findings=mock.Mock(side_effect=answers)
    )
    kinds = [[problem.kind for problem in await problems()] for _ in answers]
    assert kinds == [[kind], [kind], []]


async def test_each_fault_of_a_node_is_a_problem_until_the_node_no_longer_names_it(autojump_clock):
    world = World()
    world.nodes(a_node("a"))
    answers = [
        NodeFindings(faults=present_faults({Fault.DNS_SERVER: "dead", Fault.AUDIT_LOG: "full"})),
        Unavailable("no"),
        NodeFindings(faults=present_faults({Fault.DNS_SERVER: "", Fault.AUDIT_LOG: "full"})),
        NodeFindings(),
    ]
    problems = surveyor(
        world, mock.AsyncMock(return_value=disks(50)), findings=mock.Mock(side_effect=answers)
    )
    both = ["daemon-fault/a/audit-log", "network-broken/a/dns-server"]
    listed = [sorted(problem.id for problem in await problems()) for _ in answers]
    assert listed == [both, both, both[:1], []]


@pytest.mark.parametrize(
    "reported",
    [
        NodeFindings(restart_reason="any words", cannot_start=True),
        NodeFindings(restart_reason="its Python or its files were removed (no module x)"),
    ],
    ids=["field", "older text"],
)
async def test_a_daemon_that_could_not_start_again_is_advised_to_upgrade_instead_of_restart(
    reported,
    autojump_clock,
):
    world = World()
    world.nodes(a_node("a"))
    findings = mock.Mock(return_value=reported)
    [problem] = await surveyor(world, mock.AsyncMock(return_value=disks(50)), findings=findings)()
    assert problem.advice == "swarmlet upgrade"


async def test_errors_during_maintenance_or_without_a_task_do_not_mark_a_route_as_failing(
    autojump_clock,
):
    world = routing_world()
    world.service(routed("web", "shop.test"))
    world.pass_time(60)
    failing = RouteLoad(counts=RequestCounts(started=9, finished=9, errors=9))
    checker = mock.Mock(RouteChecker)
    checker.look_up.return_value = {}
    checker.survey.return_value = RouteSurvey(world.store, {}, {})
    loads = RouteLoads({"web": {"shop.test": failing}})
    problems = surveyor(world, mock.AsyncMock(return_value=disks(50)), checker, loads=loads)

    async def is_listed():
        return "route-failing" in [problem.kind for problem in await problems()]

    assert not await is_listed()
    world.run()
    assert [await is_listed() for _ in range(3)] == [False, False, True]
    service = world.store.service("web")
    labels = service.spec.labels | {"swarmlet.http.maintenance": "true"}
    world.service(replace(service, spec=replace(service.spec, labels=labels)))
    world.pass_time(60)
    assert not await is_listed()
    service, labels = world.store.service("web"), labels | route_labels("api.test", number=2)
    world.service(replace(service, spec=replace(service.spec, labels=labels)))
    loads.services["web"] = {"api.test": failing}
    world.pass_time(60)
    assert [await is_listed() for _ in range(3)] == [False, False, True]


async def test_a_taken_port_is_listed_until_its_node_reports_it_free(autojump_clock):
    world = World()
    world.nodes(a_node("a"))
    world.networks(a_network("ingress"))
    world.service(a_service(ports=(PortConfig(target_port=80, published_port=8000),)))
    answers = [[Listener("tcp", 8000, "nginx")], Unavailable("no"), []]
    measure, listeners = mock.AsyncMock(return_value=disks(50)), mock.Mock(side_effect=answers)
    problems = surveyor(world, measure, listeners=listeners)
    assert [len(await problems()) for _ in answers] == [1, 1, 0]


async def test_a_node_whose_findings_name_its_disks_gets_no_further_call_for_them(autojump_clock):
    world = World()
    world.nodes(a_node("a"))
    measure = mock.AsyncMock(return_value=disks(50))
    answers = [NodeFindings(disks=tuple(disks(free))) for free in (50, 5, 50)]
    problems = surveyor(world, measure, findings=mock.Mock(side_effect=answers))
    assert [len(await problems()) for _ in answers] == [0, 1, 0]
    measure.assert_not_called()


@pytest.mark.parametrize("seconds", [0, math.inf], ids=["fail", "hang"])
async def test_a_full_disk_is_listed_by_the_first_survey_in_which_findings_hang_or_fail(
    seconds, autojump_clock
):
    """Without receivers or dashboards, the survey before may be that of yesterday's status."""
    world = World()
    world.nodes(a_node("a"))
    answers = [NodeFindings(disks=tuple(disks(50))), Unavailable("no")]
    problems = surveyor(
        world,
        mock.AsyncMock(return_value=disks(5)),
        findings=mock.Mock(side_effect=answers),
        delay=mock.Mock(side_effect=[0, seconds]),
    )
    assert [len(await problems()) for _ in answers] == [0, 1]


@pytest.mark.parametrize("seconds", [0, TIMEOUT - 1], ids=["quick", "slow"])
async def test_the_findings_of_a_node_count_although_it_cannot_name_its_disks(
    seconds, autojump_clock
):
    """Its engine has not answered since the daemon started."""
    world = World()
    world.nodes(a_node("a"))
    problems = surveyor(
        world,
        mock.AsyncMock(side_effect=Unavailable("no engine")),
        findings=lambda: NodeFindings(policy_problem="nft is missing"),
        delay=lambda: seconds,
    )
    assert [problem.kind for problem in await problems()] == ["policy-unenforced"]
