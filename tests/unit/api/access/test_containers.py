"""The requests to engines that viewers and deployers may make."""

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.api.backend import LocalState
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Role
from swarmlet.state.commands import PutService

from tests.unit.api.access.stacks import CONTAINERS, DEPLOYER, EXEC, VALUE, VIEWER, VIEWER_OF_ALL
from tests.unit.api.http_client import ask_as

OWN, FOREIGN, PLAIN = CONTAINERS.values()
COMMAND = {"Cmd": ["sh"]}


@pytest.mark.parametrize(
    "request_line",
    [
        *(f"POST /containers/{OWN}/{action}" for action in ("kill", "attach", "rename", "pause")),
        *(
            f"GET /containers/{OWN}/{action}"
            for action in ("export", "top", "changes", "attach/ws")
        ),
        f"DELETE /containers/{OWN}",
        f"GET /containers/{OWN}/json/../export",
        f"GET /libpod/containers/{OWN}/json",
        *("POST /build", "POST /commit", "POST /session", "POST /grpc", "POST /plugins/pull"),
        *("GET /images/json", "GET /volumes", "GET /", "GET //containers/json"),
    ],
)
async def test_an_unlisted_request_does_not_reach_the_engine(api, ids, engine, request_line):
    visits = len(engine.visits)
    assert (await ask_as(api, DEPLOYER, *request_line.split())).status == 403
    assert len(engine.visits) == visits


@pytest.mark.parametrize("reference", [FOREIGN, FOREIGN[:3], PLAIN, PLAIN[:3], "missing"])
async def test_a_container_outside_the_deployers_stacks_is_not_found(api, ids, engine, reference):
    for method, action in (("GET", "json"), ("GET", "logs"), ("PUT", "archive"), ("POST", "exec")):
        reply = await ask_as(api, DEPLOYER, method, f"/containers/{reference}/{action}", COMMAND)
        assert (reply.status, reply.message) == (404, f"No such container: {reference}")
    assert not [v for v in engine.visits if v.method != "GET" or "/logs" in v.target]


async def test_the_engine_gets_the_full_id_and_only_listed_parameters_and_headers(api, ids, engine):
    target = f"/containers/{OWN[:3]}/logs?stdout=1&details=1"
    reply = await ask_as(api, VIEWER, "GET", target, Connection="Upgrade", Upgrade="h2c")
    assert reply.json == {"Of": "shop"}
    assert engine.visits[-1].target == f"/v1.41/containers/{OWN}/logs?stdout=1"
    assert set(engine.visits[-1].headers) == {b"host"}


async def test_a_viewer_inspects_without_values_and_cannot_enter(api, ids, backend):
    for reference in (OWN, backend.store.task_by_container(OWN).id):
        reply = await ask_as(api, VIEWER, "GET", f"/containers/{reference}/json")
        assert reply.json["Config"]["Env"][0].startswith("PASSWORD=<hidden:")
        assert VALUE.encode() not in reply.body
    for method, action in (("GET", "archive"), ("HEAD", "archive"), ("POST", "exec")):
        assert (await ask_as(api, VIEWER, method, f"/containers/{OWN}/{action}")).status == 403


async def test_a_viewers_service_logs_have_no_details_of_the_engine(api, ids, engine):
    """The log option ``env`` puts the values of variables there."""
    await ask_as(api, VIEWER, "GET", "/services/shop_web/logs?stdout=1&details=1")
    reads = [visit.target for visit in engine.visits if "/logs" in visit.target]
    assert reads
    assert all("details=0" in target for target in reads)


async def test_on_a_worker_a_viewer_of_all_stacks_sees_the_containers_of_tasks(api, ids, backend):
    backend.become(LocalState(state="active", node_id="w", role=Role.WORKER))
    listed = (await ask_as(api, VIEWER_OF_ALL, "GET", "/containers/json")).json
    assert [container["Id"] for container in listed] == [OWN, FOREIGN]
    for ident, status in ((FOREIGN, 200), (PLAIN, 404)):
        assert (
            await ask_as(api, VIEWER_OF_ALL, "GET", f"/containers/{ident}/logs")
        ).status == status


@pytest.mark.parametrize("key", ["Privileged", "privileged", "PRIVILEGED"])
async def test_a_privileged_exec_is_refused(api, ids, key):
    reply = await ask_as(api, DEPLOYER, "POST", f"/containers/{OWN}/exec", COMMAND | {key: True})
    assert (reply.status, reply.message.partition(":")[0]) == (403, "Privileged")


async def test_the_engine_gets_only_the_known_fields_of_an_exec(api, ids, engine):
    body = COMMAND | {"Future": True}
    await ask_as(api, DEPLOYER, "POST", f"/containers/{OWN}/exec", body)
    assert msgspec.json.decode(engine.visits[-1].body) == COMMAND


async def test_an_exec_starts_only_for_its_client_and_while_its_task_is_visible(api, ids, backend):
    async def start(caller):
        return (await ask_as(api, caller, "POST", f"/exec/{EXEC}/start", {})).status

    assert await start(DEPLOYER) == 404
    await ask_as(api, DEPLOYER, "POST", f"/containers/{OWN}/exec", COMMAND)
    assert await start(replace(DEPLOYER, name="other")) == 404
    assert await start(DEPLOYER) == 200
    service = backend.store.service(ids["shop_web"])
    moved = replace(service, spec=replace(service.spec, labels={STACK_LABEL: "bank"}))
    backend.apply(PutService(service=moved, expect=service.version))
    assert await start(DEPLOYER) == 404


async def test_a_manager_without_a_quorum_denies_a_deployer_access_to_container_files(
    api, ids, backend
):
    """Such a manager would not learn that the deployer's rights have changed."""
    backend.quorum = False
    assert (await ask_as(api, DEPLOYER, "GET", f"/containers/{OWN}/archive")).status == 503
    assert (await ask_as(api, DEPLOYER, "GET", f"/containers/{OWN}/logs")).status == 200


async def test_a_task_beyond_the_grants_of_its_stack_cannot_be_entered(api, ids, backend):
    await ask_as(api, DEPLOYER, "POST", f"/containers/{OWN}/exec", COMMAND)
    task = backend.store.task_by_container(OWN)
    container = replace(task.spec.container, capability_add=("CAP_SYS_ADMIN",))
    backend.store.put_task(replace(task, spec=replace(task.spec, container_spec=container)))
    for method, path in (
        ("POST", f"/containers/{OWN}/exec"),
        ("POST", f"/exec/{EXEC}/start"),
        ("GET", f"/containers/{OWN}/archive"),
    ):
        reply = await ask_as(api, DEPLOYER, method, path, COMMAND if method == "POST" else None)
        assert (reply.status, "CapabilityAdd" in reply.message) == (403, True)


@pytest.mark.parametrize("path", ["/images/acme/web/json", "/volumes/shop_data", "/plugins/a/json"])
async def test_an_engines_images_volumes_and_plugins_are_not_found(api, engine, path):
    assert (await ask_as(api, VIEWER_OF_ALL, "GET", path)).status == 404
    assert not engine.visits


async def test_a_list_cannot_be_used_to_probe_for_a_container(api, ids, engine):
    await ask_as(api, VIEWER, "GET", f"/containers/json?all=1&since={FOREIGN}")
    assert engine.visits[-1].target == "/v1.41/containers/json?all=1"
    reply = await ask_as(api, VIEWER, "GET", '/containers/json?filters={"before":["bank"]}')
    assert reply.status == 403
