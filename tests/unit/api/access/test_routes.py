"""Every route has a permission, and shows or changes no more than the caller's role allows."""

import re

import h11
import msgspec
import pytest
from swarmlet.api.http.http1 import HttpServer
from swarmlet.api.routes.table import ROUTES
from swarmlet.api.routing import Route, routes
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.access.roles import Permission
from swarmlet.model.dashboard import Board, ResourceUsage, UsageSample

from tests.unit.api.access.stacks import DATA, DEPLOYER, VALUE, VIEWER, VIEWER_OF_ALL, service_body
from tests.unit.api.http_client import Reply, ask, ask_as, connected

ALL_ROUTES = (*FEATURE_ROUTES, *ROUTES)

#: The routes that others than admins may use. A route that is missing here must need an admin.
VERDICTS = {
    Permission.VIEW: """
        GET /_ping, HEAD /_ping, GET /version, GET /info, GET /events, GET /nodes, GET /nodes/{id},
        GET /services, GET /services/{id}, GET /services/{id}/logs,
        GET /tasks, GET /tasks/{id}, GET /tasks/{id}/logs, GET /containers/json,
        GET /secrets, GET /secrets/{id}, GET /configs, GET /configs/{id},
        GET /networks, GET /networks/{id},
        GET /swarmlet/routes/logs, GET /swarmlet/work,
        GET /swarmlet/as-docker, GET /swarmlet/anonymous-files, GET /volumes/{name},
        GET /swarmlet/loose-journals,
        GET /swarmlet/routes, GET /swarmlet/proxy, GET /swarmlet/certificates,
        GET /swarmlet/certificates/root, GET /swarmlet/problems, GET /swarmlet/risks,
        GET /swarmlet/web-sessions, DELETE /swarmlet/web-sessions,
        POST /swarmlet/web-sessions/create, POST /swarmlet/web-sessions/{id}/login,
        DELETE /swarmlet/web-sessions/{id},
        GET /swarmlet/logs, GET /swarmlet/whoami, GET /swarmlet/grants,
        GET /swarmlet/network/why, GET /swarmlet/board, GET /swarmlet/port-conflicts,
        GET /swarmlet/services/{id}/history, GET /swarmlet/services/{id}/connections,
        GET /swarmlet/stacks/{name}/deployments, GET /swarmlet/stacks/{name}/deployments/{id},
        GET /swarmlet/stacks/{name}/plans, GET /swarmlet/stacks/{name}/plans/{id},
        GET /swarmlet/jobs, GET /swarmlet/jobs/{id}, GET /swarmlet/images,
        GET /swarmlet/images/mirrored, GET /swarmlet/services/{id}/image-tag,
        GET /swarmlet/volumes, GET /swarmlet/volumes/{name}, GET /swarmlet/volume-protection,
        GET /swarmlet/services-at-risk, GET /swarmlet/peaks, GET /swarmlet/disks,
        GET /swarmlet/volumes/{name}/requests/{id}, GET /swarmlet/services/{id}/start,
    """,
    Permission.VIEW_ALL: """
        GET /swarmlet/metrics, GET /swarmlet/rebalance, GET /swarmlet/images/usage,
    """,
    Permission.DEPLOY: """
        POST /services/create, POST /services/{id}/update, DELETE /services/{id},
        POST /secrets/create, POST /secrets/{id}/update, DELETE /secrets/{id},
        POST /configs/create, POST /configs/{id}/update, DELETE /configs/{id},
        POST /networks/create, DELETE /networks/{id},
        GET /distribution/{name}/json, POST /swarmlet/images/connect, GET /swarmlet/images/volumes,
        POST /swarmlet/services/{id}/override,
        POST /swarmlet/services/{id}/stop, POST /swarmlet/services/{id}/start,
        POST /swarmlet/tasks/{id}/restart, POST /swarmlet/services/check-platform,
        POST /swarmlet/services/{id}/login, POST /swarmlet/services/{id}/autoscale/dry-run,
        POST /swarmlet/jobs/{id}/run, POST /swarmlet/jobs/{id}/stop,
        POST /swarmlet/jobs/{id}/suspend, POST /swarmlet/jobs/{id}/resume,
        POST /swarmlet/stacks/{name}/deployments, DELETE /swarmlet/stacks/{name}/deployments,
        POST /swarmlet/stacks/{name}/deployments/{id}, GET /swarmlet/stacks/{name}/files,
        POST /swarmlet/stacks/{name}/plans/{id}, POST /swarmlet/stacks/{name}/plans/{id}/wait,
        POST /swarmlet/stacks/{name}/plans/{id}/cancel, POST /swarmlet/stacks/{name}/lifecycle,
        POST /swarmlet/stacks/{name}/parts,
        POST /swarmlet/stacks/{name}/deploy, POST /swarmlet/stacks/{name}/preview,
        POST /swarmlet/stacks/{name}/rehearsals, GET /swarmlet/stacks/{name}/rehearsals,
        DELETE /swarmlet/stacks/{name}/rehearsals/{id},
        POST /swarmlet/stacks/{name}/rollback, GET /swarmlet/volumes/{name}/backups,
        POST /swarmlet/volumes/{name}/move, POST /swarmlet/volumes/{name}/backup,
        POST /swarmlet/volumes/{name}/restore, POST /swarmlet/volumes/{name}/verify,
        POST /swarmlet/volumes/{name}/cancel, POST /swarmlet/stacks/{name}/check,
        POST /swarmlet/changes/check,
    """,
    Permission.OPERATE: """
        DELETE /swarmlet/stacks/{name}/volumes, DELETE /swarmlet/volumes/{name},
        POST /swarmlet/services/{id}/run, POST /swarmlet/services/{id}/forward,
        POST /swarmlet/tasks/{id}/exec, DELETE /swarmlet/stacks/{name}/volumes/{volume},
        GET /swarmlet/volumes/{name}/archive, GET /swarmlet/volumes/{name}/export,
        GET /swarmlet/stacks/{name}/volumes, GET /swarmlet/stacks/{name}/export,
    """,
}

#: Parameters that make routes answer in full, and end.
QUERY = "?version=1&stdout=1&since=1&until=1900000000&status=true&health=why&verbose=true"

CALLERS = pytest.mark.parametrize(
    "caller", [DEPLOYER, VIEWER, VIEWER_OF_ALL], ids=["deployer", "viewer", "viewer-of-all"]
)


def title(route: Route) -> str:
    return f"{route.method} /{'/'.join(route.pattern)}"


async def request(api, caller, route: Route, reference: str) -> Reply:
    path = re.sub(r"\{\w+\}", reference, "/" + "/".join(route.pattern))
    query = f"?since=1&until={api._backend.now() // 10**9}" if path == "/events" else QUERY
    body = service_body("shop") if route.method == "POST" else None
    return await ask_as(api, caller, route.method, path + query, body)


def finite_routes(caller) -> list[Route]:
    return [r for r in ALL_ROUTES if caller.has(r.permission) and r.resource != "board"]


def references(ids: dict[str, str], stack: str) -> list[str]:
    """All ways to name the objects of a stack: names, IDs and prefixes of IDs."""
    own = {name: ident for name, ident in ids.items() if name.startswith(stack)}
    return [stack, f"{stack}_data", *own, *own.values(), *(ident[:6] for ident in own.values())]


def test_every_route_has_a_reviewed_permission():
    reviewed = {
        name.strip(): permission
        for permission, names in VERDICTS.items()
        for name in names.split(",")[:-1]
    }
    declared = {title(r): r.permission for r in ALL_ROUTES if r.permission is not Permission.ADMIN}
    assert declared == reviewed


def test_a_route_without_a_permission_cannot_be_declared():
    with pytest.raises(TypeError, match="missing 1 required"):
        routes(("GET", "/swarmlet/new", ask))


def test_the_only_write_routes_for_viewers_are_web_sessions():
    allowed = [route for route in ALL_ROUTES if VIEWER_OF_ALL.has(route.permission)]
    assert {r.resource for r in allowed if r.method not in {"GET", "HEAD"}} == {"web-sessions"}


@CALLERS
async def test_routes_beyond_the_role_are_refused_and_change_nothing(
    api, backend, engine, ids, caller
):
    index, visits = backend.store.index, len(engine.visits)
    for route in (route for route in ALL_ROUTES if not caller.has(route.permission)):
        reply = await request(api, caller, route, "shop_web")
        assert reply.status == 403, title(route)
        assert f"client {caller.name} is a {caller.role}" in reply.message
    assert (backend.store.index, len(engine.visits)) == (index, visits)


@pytest.mark.parametrize("caller", [DEPLOYER, VIEWER], ids=["deployer", "viewer"])
async def test_a_foreign_object_is_answered_like_a_missing_one(api, backend, ids, caller):
    index = backend.store.index
    for route in (route for route in finite_routes(caller) if "{" in title(route)):
        if route.resource == "distribution":
            continue  # the policy refuses the names of other stacks' images, and names the grant
        missing = await request(api, caller, route, "missing")
        assert 400 <= missing.status < 500, title(route)
        for reference in references(ids, "bank"):
            reply = await request(api, caller, route, reference)
            assert (reply.status, reply.body.replace(reference.encode(), b"missing")) == (
                missing.status,
                missing.body,
            ), f"{title(route)}: {reference}"
    assert backend.store.index == index


@CALLERS
async def test_reads_show_no_foreign_object_no_key_and_to_viewers_no_value(
    api, backend, ids, caller
):
    cluster = backend.store.cluster
    hidden = [cluster.tokens.worker, cluster.tokens.manager, "PRIVATE KEY"]
    hidden += [] if caller.sees_all_stacks else references(ids, "bank")
    hidden += [] if caller is DEPLOYER else [VALUE, DATA]
    answered = set()
    for route in (route for route in finite_routes(caller) if route.method == "GET"):
        for reference in references(ids, "shop") if "{" in title(route) else [""]:
            reply = await request(api, caller, route, reference)
            assert reply.status != 500, (title(route), reference)
            assert [text for text in hidden if text in reply.body.decode()] == [], title(route)
            if reply.status == 200 and b"shop" in reply.body:
                answered.add(route.resource)
    assert answered >= {
        *("services", "tasks", "secrets", "configs", "networks", "containers", "events"),
        *("stacks", "jobs", "volumes", "volume-protection", "images"),
    }


@pytest.mark.parametrize("caller", [DEPLOYER, VIEWER], ids=["deployer", "viewer"])
async def test_the_board_has_only_the_callers_stacks(api, backend, ids, caller):
    usage = dict.fromkeys(ids.values(), ResourceUsage(cpu=1))
    backend.usage.present = UsageSample(at=backend.now(), services=usage, tasks=usage)
    backend.usage.samples = [backend.usage.present]
    async with connected(HttpServer(lambda exchange: api.handle(exchange, caller))) as client:
        head = h11.Request(method="GET", target="/swarmlet/board", headers=[("Host", "x")])
        await client.send(head, h11.EndOfMessage())
        await client.event()
        line = b""
        while not line.endswith(b"\n"):
            line += (await client.event()).data
    assert [text for text in references(ids, "bank") if text.encode() in line] == []
    board = msgspec.json.decode(line, type=Board)
    assert board.role is caller.role
    assert {row.name: row.health.converged for row in board.rows.services}["shop_web"]
    assert ids["shop_web"] in board.samples[-1].services
    assert "shop_web" in {event.name for event in board.events}


async def test_a_handler_cannot_pass_a_non_admins_request_on_to_the_engine(backend, engine):
    async def pass_on(_call):
        return None

    table = routes(("GET", "/images/json", Permission.VIEW, pass_on))
    api = Api(backend, EngineHttpClient(unix_connector(engine.path)), table)
    assert (await ask_as(api, VIEWER_OF_ALL, "GET", "/images/json")).status == 403
    assert not engine.visits


@CALLERS
async def test_requests_to_a_nodes_own_api_need_an_admin(api, backend, engine, caller):
    backend.engine_socket = engine.path
    node = backend.add_node("w1")
    for method, path in (("GET", "swarmlet/images/usage"), ("POST", "containers/prune")):
        reply = await ask_as(api, caller, method, f"/swarmlet/nodes/{node.id}/{path}")
        assert reply.status == 403
    assert not engine.visits


async def test_a_deployer_stops_and_starts_its_own_service(api, ids):
    for verb, is_stopped in (("stop", True), ("start", False)):
        reply = await ask_as(api, DEPLOYER, "POST", f"/swarmlet/services/shop_web/{verb}")
        assert reply.status == 200, reply.body
        shown = await ask_as(api, VIEWER, "GET", "/services/shop_web")
        assert ("Stopped" in shown.json) == is_stopped
