"""swarmlet's own routes carry out no request that they have only half understood in silence."""

from typing import Annotated

import msgspec
import pytest
from swarmlet.api.routing import ADMIN, typed_route
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import OutOfSequence, PortTaken
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, Nothing, TypedRoute
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ServiceSpec

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, spec


class Part(ApiBody, frozen=True):
    name: str = ""
    spec: Annotated[Json, documented_as(ServiceSpec)] = None


class Order(ApiBody, frozen=True):
    name: str = ""
    until: int = 0
    parts: tuple[Part, ...] = ()
    by_name: dict[str, Part] = msgspec.field(default_factory=dict)
    first: Part | None = None
    labels: dict[str, str] = msgspec.field(default_factory=dict)


class Switches(ApiQuery, frozen=True):
    force: bool = False


@pytest.fixture
def serve(engine, backend):
    """Makes an API with the routes ``order`` and ``switch``, and the list of their requests."""

    def make(since, error=None):
        carried_out = []

        async def handle(_call, request):
            if error:
                raise error
            carried_out.append(request)
            return Nothing()

        order = TypedRoute("POST", "/swarmlet/order", ADMIN, Order, Nothing, since)
        switch = TypedRoute("POST", "/swarmlet/switch", ADMIN, Switches, Nothing, since)
        table = [typed_route(each, handle) for each in (order._replace(ignores=("Until",)), switch)]
        return Api(backend, EngineHttpClient(unix_connector(engine.path)), table), carried_out

    return make


HALF_UNDERSTOOD = [
    ("order", {"Into": "check"}, "Into"),
    ("order", {"Pause": False}, "Pause"),
    ("order", {"Name": "a", "name": "b"}, "name"),
    ("order", {"Until": 5}, "Until"),
    ("order", {"Parts": [{}, {"Nmae": "a"}]}, "Parts[1].Nmae"),
    ("order", {"ByName": {"a": {"Nmae": "a"}}}, "ByName.a.Nmae"),
    ("order", {"First": {"Spec": {"Mode": {"Replicas": 0}}}}, "First.Spec.Mode.Replicas"),
    ("order?dry-run=true", {}, "?dry-run"),
    ("switch?froce=1", None, "?froce"),
    ("switch?force=0&force=1", None, "?force"),
    ("switch", {"force": True}, "force"),
    ("switch", b"force=true", "the body"),
]


@pytest.mark.parametrize(("target", "body", "place"), HALF_UNDERSTOOD)
async def test_a_new_route_refuses_what_it_would_not_read(serve, target, body, place):
    api, carried_out = serve("0.7")
    reply = await ask(api, "POST", f"/swarmlet/{target}", body)
    assert (reply.status, reply.json["code"], carried_out) == (400, "invalid", [])
    assert reply.message.startswith(f"invalid request: {place}: ")


@pytest.mark.parametrize(("target", "body", "place"), HALF_UNDERSTOOD)
async def test_a_released_route_names_it_in_a_warning(serve, target, body, place):
    api, carried_out = serve("0.6")
    reply = await ask(api, "POST", f"/swarmlet/{target}", body)
    assert (reply.status, len(carried_out)) == (200, 1)
    assert reply.headers["warning"].startswith(f'299 swarmlet "{place} has no effect: ')


@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("order", {"name": "a", "Until": 0, "Later": None, "Labels": {"any": "thing"}}),
        ("order", {"Parts": [{"Spec": spec()}]}),
        ("switch?force=1", {}),
    ],
)
async def test_a_request_that_is_read_whole_gets_no_warning(serve, target, body):
    api, _ = serve("0.7")
    reply = await ask(api, "POST", f"/swarmlet/{target}", body)
    assert (reply.status, reply.headers.get("warning")) == (200, None)


@pytest.mark.parametrize(
    ("word", "read"), [("True", [True]), ("yes", [True]), ("off", [False]), ("flase", [])]
)
async def test_a_switch_is_on_only_by_a_word_that_says_so(serve, word, read):
    api, carried_out = serve("0.6")
    reply = await ask(api, "POST", f"/swarmlet/switch?force={word}")
    assert [request.force for request in carried_out] == read
    assert reply.status == (200 if read else 400)


@pytest.mark.parametrize("body", [{"Name": 7}, {"Until": "5"}, {"Parts": {}}, [], b"{", b""])
async def test_a_wrong_type_is_refused_also_by_a_released_route(serve, body):
    api, carried_out = serve("0.6")
    assert ((await ask(api, "POST", "/swarmlet/order", body)).status, carried_out) == (400, [])


@pytest.mark.parametrize("error", [OutOfSequence(), PortTaken("port 80 is taken")])
async def test_a_conflict_on_a_route_of_our_own_has_the_status_409(serve, error):
    api, _ = serve("0.6", error)
    reply = await ask(api, "POST", "/swarmlet/switch")
    assert (reply.status, reply.json["code"]) == (409, error.code)


async def test_a_conflict_on_a_route_of_docker_keeps_dockers_status(api):
    await create(api)
    reply = await ask(api, "POST", "/services/web/update?version=1", spec())
    assert (reply.status, reply.json["code"]) == (500, "conflict")
