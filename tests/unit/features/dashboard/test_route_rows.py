"""The board's rows of HTTP routes follow the state, the leader's figures and DNS."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import h11
import pytest
from swarmlet.api.http.http1 import HttpServer
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.core.survey import RouteSurvey
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.https.requests import RequestCounts, RouteLoad, RouteLoads
from swarmlet.model.naming import STACK_LABEL
from swarmlet.state.commands import DeleteService

from tests.fakes.routes import route_labels
from tests.unit.api.http_client import connected
from tests.unit.features.dashboard.test_routes import Dashboard, service


@pytest.fixture
def shop(backend):
    labels = route_labels("shop.test,www.shop.test", path="/api") | {STACK_LABEL: "shop"}
    service(backend, "bank_web", labels=route_labels("bank.test") | {STACK_LABEL: "bank"})
    web = service(backend, "shop_web", labels=labels)
    load = RouteLoad(2.5, RequestCounts(finished=20, errors=1, latency={4: 18, 500: 2}))
    loads = RouteLoads({web.id: {"shop.test/api": load}})
    survey = RouteSurvey(backend.store, {}, {"shop.test": ["192.0.2.7"], "www.shop.test": []})
    backend.parts[RouteStatistics] = SimpleNamespace(fetch=AsyncMock(return_value=loads))
    backend.parts[RouteChecker] = SimpleNamespace(survey=AsyncMock(return_value=survey))
    return web


@pytest.fixture
async def dashboard(api, shop):
    viewer = Caller(role=ClientRole.VIEWER, name="v", stacks=("shop",))
    async with connected(HttpServer(partial(api.handle, caller=viewer))) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        yield Dashboard(client)


async def test_a_viewer_gets_the_routes_of_its_stack_with_their_figures(dashboard, shop):
    (row,) = (await dashboard.line()).rows.routes
    assert (row.name, row.service, row.aliases) == ("shop.test/api", shop.id, ("www.shop.test",))
    assert (row.rate, row.requests, row.errors, row.p50, row.p95) == (2.5, 20, 1, 4, 500)
    assert (row.points_to, row.certificate) == ("192.0.2.7", "pending")
    assert row.problem.startswith("www.shop.test has no address in DNS")


async def test_a_route_is_sent_again_only_if_it_changes(autojump_clock, backend, dashboard, shop):
    (row,) = (await dashboard.line()).rows.routes
    assert (await dashboard.line()).rows.routes == ()
    backend.parts[RouteStatistics].fetch.return_value = None
    (unknown,) = (await dashboard.until(lambda line: line.rows.routes)).rows.routes
    assert (unknown.rate, unknown.requests) == (None, 0)
    assert backend.parts[RouteChecker].survey.call_count == 1
    backend.apply(DeleteService(id=shop.id))
    assert (await dashboard.until(lambda line: line.gone.routes)).gone.routes == (row.id,)
