"""What the API checks and shows of a service's HTTP routes."""

import pytest
from msgspec.structs import replace
from swarmlet.control.https.route_notes import write_warnings
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.listeners import Listener
from swarmlet.model.naming import STACK_LABEL
from swarmlet.state import formats
from swarmlet.state.commands import PutCluster, PutSecret

from tests.fakes.routes import route_labels
from tests.fakes.world import a_secret
from tests.unit.api.http_client import ask, ask_as
from tests.unit.api.routes.test_port_conflicts import create, spec, update
from tests.unit.api.routes.test_swarm import get

ROUTED = spec(**route_labels("git.test"))


async def refusal_of(api, body):
    reply = await ask(api, "POST", "/services/create", body)
    assert reply.status >= 400
    return reply.message


async def test_endpoint_lists_the_routes_in_effect(api):
    await create(api, spec(**route_labels("Git.test.", path="/a/", tls="off")))
    (route,) = (await get(api, "/services/git"))["Endpoint"]["Routes"]
    assert (route["URLs"], route["Port"]) == (["http://git.test/a"], 8080)


async def test_first_route_is_refused_while_a_program_listens_on_a_node_of_the_proxy(api, backend):
    backend.listening = {backend.add_node("h2").id: (Listener("tcp", 80, "nginx"),)}
    assert "nginx listens on port 80 of node h2" in await refusal_of(api, ROUTED)
    cluster = backend.store.cluster
    labels = {"swarmlet.http.nodes": "node.hostname!=h2"}
    changed = replace(cluster, spec=replace(cluster.spec, labels=labels))
    await backend.propose(PutCluster(cluster=changed, expect=cluster.version))
    await create(api, ROUTED)


async def test_route_is_refused_while_a_manager_is_older(api, backend):
    backend.store.format = formats.V0_2
    assert "a manager with an older release" in await refusal_of(api, ROUTED)


@pytest.mark.parametrize("labels", [route_labels("not valid!"), {"swarmlet.http.port": "80"}])
async def test_labels_that_an_older_version_stored_block_no_update(api, backend, labels):
    await create(api, spec())
    stored = backend.store.service_by_name("git")
    backend.store.put_service(replace(stored, spec=replace(stored.spec, labels=labels)))
    await update(api, spec(**labels, team="a"))
    notes = (await get(api, "/services/git?health=why"))["Health"]["Notes"]
    assert any("route labels are not in effect" in note["Message"] for note in notes)
    version = (await get(api, "/services/git"))["Version"]["Index"]
    changed = spec(**labels | {"swarmlet.http.path": "/a"})
    assert (
        await ask(api, "POST", f"/services/git/update?version={version}", changed)
    ).status == 400


async def test_changing_the_image_and_the_route_port_together_gets_a_warning(api):
    await create(api, ROUTED)
    body = spec(**route_labels("git.test", port="81"))
    body["TaskTemplate"] = {"ContainerSpec": {"Image": "git:2"}}
    assert any("listens on 8080 and on 81" in warning for warning in await update(api, body))


async def test_viewer_gets_no_route_of_another_stack(api):
    await create(api, spec(**route_labels("git.test"), **{STACK_LABEL: "bank"}))
    viewer = Caller(role=ClientRole.VIEWER, name="v", stacks=("shop",))
    reply = await ask_as(api, viewer, "GET", "/swarmlet/routes")
    assert reply.json == {"Routes": [], "Nodes": [], "Inactive": [], "InactiveLabels": []}
    assert (await ask_as(api, viewer, "GET", "/swarmlet/routes?service=git")).status == 404


async def test_an_inactive_route_is_attributed_to_the_older_manager_not_to_nodes(api, backend):
    await create(api, spec())
    routed = replace(backend.store.service_by_name("git").spec, labels=route_labels("git.test"))
    backend.store.format = formats.V0_2
    (warning,) = write_warnings(backend.store, routed)
    assert "not in effect: a manager runs an older release" in warning


async def test_a_route_allow_list_is_refused_while_a_manager_would_ignore_it(api, backend):
    backend.store.format = formats.V0_3
    body = spec(**route_labels("git.test", allow="::1"))
    assert "swarmlet.http.allow: a manager with an older release" in await refusal_of(api, body)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (None, "there is no secret users"),
        (b"sesame", "its line 1 is not USER:PASSWORD"),
        (b"ann:x\n\nbob:$2y$05$sesame" + b"x" * 47, "its line 3 has a hash"),
        (b"ann:$$apr1$$sesame78$$" + b"x" * 22, "its line 1 has a hash"),
        (b"ann $2a$14$sesame" + b"x" * 47, "its line 1 has a hash"),
        (b"ann:JDJhJDE0sesame" + b"x" * 66, "its line 1 has a hash"),
        ("ann:sesame-ö".encode("latin-1"), "its line 1 is not USER:PASSWORD, in UTF-8"),
        (b"# ann: sesame", "1 to 100 lines"),
    ],
)
async def test_unusable_secret_of_a_password_is_refused_without_its_text(
    api, backend, data, reason
):
    if data:
        await backend.propose(PutSecret(secret=a_secret("users", data=data), expect=0))
    message = await refusal_of(api, spec(**route_labels("git.test", password="secret:users")))
    assert reason in message
    assert "sesame" not in message


@pytest.mark.parametrize(
    "option",
    [
        {"allow": ""},
        {"password": "ann:sesame"},
        {"login": "sso"},
        {"login": "sso/a b"},
        {"login": "https://sso.example.com/verify"},
        {"login_headers": "Remote-User"},
        {"login": "sso/", "login_headers": "Content-Length"},
    ],
)
async def test_a_malformed_allow_password_or_login_option_is_refused(api, option):
    message = await refusal_of(api, spec(**route_labels("git.test", **option)))
    assert f"swarmlet.http.{[*option][-1].replace('_', '-')}: " in message
    assert "sesame" not in message
