"""Swarm, nodes, services and tasks, against the real state machine."""

import itertools
import re
from collections.abc import Callable
from random import Random
from urllib.parse import quote

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.api.backend import InitRequest, LocalState
from swarmlet.api.core import bodies, messages
from swarmlet.api.server import Api
from swarmlet.consensus.interface import NoSuccessor
from swarmlet.control.outcomes import trial
from swarmlet.control.roles import role_change_pending
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import LeaderTimeout, OutOfSequence, ReplicaBehind
from swarmlet.model.defaults import READ_BARRIER_TIMEOUT
from swarmlet.model.json_types import Json
from swarmlet.model.objects import (
    ApiClient,
    NodeState,
    NodeStatus,
    Service,
    TaskState,
    UpdateStatus,
)
from swarmlet.model.specs import Availability, ContainerSpec, Role
from swarmlet.model.update_states import UpdateState
from swarmlet.security import ca, ca_rotation
from swarmlet.state.commands import (
    FORMAT,
    AnyCommand,
    ChangeNodes,
    NodeChange,
    PutCluster,
    PutSecret,
    PutService,
    SetUpdateStatus,
)
from swarmlet.state.formats import V0_4

from tests.fakes.backend import START, FakeBackend
from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_secret
from tests.unit.api.http_client import Reply, ask
from tests.unit.net.clusters import keys

SPEC: Json = {
    "Name": "web",
    "Labels": {"l": "1"},
    "TaskTemplate": {"ContainerSpec": {"Image": "busybox:latest", "Args": ["sleep", "9"]}},
    "Mode": {"Replicated": {"Replicas": 2}},
}


def spec(**changes: Json) -> Json:
    return {**SPEC, **changes}


def template(**changes: Json) -> Json:
    return {"ContainerSpec": {**SPEC["TaskTemplate"]["ContainerSpec"], **changes}}


async def get(api: Api, path: str, **filters: Json) -> Json:
    query = f"?filters={quote(msgspec.json.encode(filters).decode())}" if filters else ""
    reply = await ask(api, "GET", path + query)
    assert reply.status == 200, reply.body
    return reply.json


async def create(api: Api, body: Json = SPEC, **headers: str) -> str:
    reply = await ask(api, "POST", "/services/create", body, **headers)
    assert reply.status == 201, reply.body
    assert isinstance(reply.json, dict)
    return str(reply.json["ID"])


async def update(api: Api, name: str, body: Json, query: str = "", **headers: str) -> Reply:
    current = await get(api, f"/services/{name}")
    version = current["Version"]["Index"]
    path = f"/services/{name}/update?version={version}{query}"
    return await ask(api, "POST", path, body, **headers)


def service(backend: FakeBackend, name: str = "web") -> Service:
    stored = backend.store.service_by_name(name)
    assert stored is not None
    return stored


# --- swarm ---


async def test_init_join_and_leave_reach_the_daemon(api, backend):
    assert (await ask(api, "POST", "/swarm/init", {})).message == messages.ALREADY_IN_SWARM
    refused = await ask(api, "POST", "/swarm/leave", {})
    assert refused.status == 503
    assert refused.message == (
        "You are attempting to leave the swarm on a node that is participating as a manager. "
        "Removing the last manager erases all current state of the swarm. "
        "Use `--force` to ignore this message."
    )
    assert (await ask(api, "POST", "/swarm/leave?force=1")).status == 200
    gone = await ask(api, "GET", "/nodes")
    assert (gone.status, gone.message) == (503, messages.NOT_A_MANAGER)
    body = {
        "RemoteAddrs": ["10.0.0.1:2377"],
        "JoinToken": " SWMTKN-1-x ",
        "ListenAddr": "0.0.0.0:2377",
        "DataPathAddr": "eth1",
        "Availability": "drain",
    }
    assert (await ask(api, "POST", "/swarm/join", body)).status == 200
    assert backend.joined is not None
    assert (backend.joined.token, backend.joined.data_addr) == ("SWMTKN-1-x", "eth1")
    assert backend.joined.availability is Availability.DRAIN


async def test_init_accepts_the_body_of_the_docker_cli(api, backend):
    backend.become(LocalState(state="inactive"))
    backend.store = FakeBackend(active=False).store
    body = {
        "ListenAddr": "0.0.0.0:2377",
        "AdvertiseAddr": "10.66.0.2",
        "DataPathAddr": "",
        "DataPathPort": 0,
        "ForceNewCluster": False,
        "Spec": {"Labels": None, "Orchestration": {}, "Raft": {"ElectionTick": 0}},
        "AutoLockManagers": False,
        "Availability": "",
        "DefaultAddrPool": [],
        "SubnetSize": 24,
    }
    assert (await ask(api, "POST", "/swarm/init", body)).json == backend.local_state().node_id


async def test_init_sets_the_address_pools_and_the_data_port(api, backend):
    backend.become(LocalState(state="inactive"))
    backend.store = FakeBackend(active=False).store
    body = {"DefaultAddrPool": ["10.20.0.0/16"], "SubnetSize": 26, "DataPathPort": 7789}
    same = {"AdvertiseAddr": "10.66.0.2:2377", "DataPathAddr": "10.66.0.2"}
    assert (await ask(api, "POST", "/swarm/init", body | same)).status == 200
    for shown in (await get(api, "/swarm"), (await get(api, "/info"))["Swarm"]["Cluster"]):
        assert {key: shown[key] for key in body} == body
    assert (await get(api, "/networks/ingress"))["IPAM"]["Config"][0]["Subnet"] == "10.20.0.0/26"


@pytest.mark.parametrize(("sent", "shown"), [({}, ["10.0.0.0/8"]), ({"DefaultAddrPool": []}, None)])
async def test_the_default_pool_is_shown_unless_a_client_sends_an_empty_one(
    api, backend, sent, shown
):
    """As in Swarm: docker-py sends null and reads the pool, the Docker CLI sends []."""
    backend.become(LocalState(state="inactive"))
    backend.store = FakeBackend(active=False).store
    assert (await ask(api, "POST", "/swarm/init", sent)).status == 200
    assert (await get(api, "/swarm"))["DefaultAddrPool"] == shown


async def test_force_new_cluster_keeps_the_address_pools(api, backend, monkeypatch):
    """Ansible's ``force`` sends null, which must not reset the pools to the default."""
    asked = []

    async def init(request: InitRequest) -> str:
        asked.append(request.address_pools)
        return "n1"

    monkeypatch.setattr(backend, "init", init)
    body = {"ForceNewCluster": True, "DefaultAddrPool": None, "SubnetSize": None}
    assert (await ask(api, "POST", "/swarm/init", body)).status == 200
    assert asked == [()]


async def test_update_progress_does_not_conflict_with_the_next_update(api, backend, monkeypatch):
    """Neither before the request arrives, nor between its check and its commit."""
    await create(api)
    version = (await get(api, "/services/web"))["Version"]["Index"]

    def progress() -> None:
        stored = service(backend)
        status = UpdateStatus(state=UpdateState.PAUSED, started_at=START, message="paused")
        backend.apply(SetUpdateStatus(id=stored.id, expect=stored.version, update_status=status))

    propose = backend.propose

    async def late(*commands: AnyCommand) -> None:
        monkeypatch.setattr(backend, "propose", propose)
        progress()
        await propose(*commands)

    progress()
    monkeypatch.setattr(backend, "propose", late)
    path = f"/services/web/update?version={version}"
    assert (await ask(api, "POST", path, spec(Labels={}))).status == 200
    again = await ask(api, "POST", path, spec(Labels={"x": "y"}))
    assert (again.status, again.message) == (500, OutOfSequence().message)


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("init", {"DataPathPort": 80}, 400, "is not in valid range (1024-49151)"),
        ("init", {"SubnetSize": 30}, 400, "subnet size is out of range: 30"),
        ("init", {"DefaultAddrPool": ["10.0.0.0/25"]}, 400, "Subnet size is too small for pool"),
        ("init", {"DefaultAddrPool": ["10.0.0.0"]}, 400, "invalid CIDR address: 10.0.0.0"),
        ("init", {"DefaultAddrPool": ["10.0.0.0/8", "10.1.0.0/16"]}, 400, "overlap"),
        ("init", {"Availability": "maybe"}, 400, 'invalid Availability: "maybe"'),
        ("init", {"Spec": {"CAConfig": {"NodeCertExpiry": 1}}}, 400, "minimum certificate expiry"),
        ("join", {"RemoteAddrs": []}, 400, "RemoteAddr"),
        ("join", {"RemoteAddrs": ["a"], "JoinToken": ""}, 400, "token"),
        ("update?version=x", {}, 400, "invalid version"),
        ("update?version=1", {"CAConfig": {"ForceRotate": -1}}, 400, "ForceRotate"),
        ("update?version=99", {}, 500, "update out of sequence"),
    ],
)
async def test_wrong_swarm_requests_are_refused(api, path, body, status, text):
    reply = await ask(api, "POST", f"/swarm/{path}", body)
    assert reply.status == status
    assert text in reply.message


async def test_swarm_update_changes_settings_and_rotates_tokens(api, backend):
    before = await get(api, "/swarm")
    changed = {**before["Spec"], "Orchestration": {"TaskHistoryRetentionLimit": 2}}
    version = before["Version"]["Index"]
    query = f"?version={version}&rotateWorkerToken=true&rotateManagerToken=false"
    assert (await ask(api, "POST", f"/swarm/update{query}", changed)).status == 200
    after = await get(api, "/swarm")
    assert after["Spec"] == changed
    assert after["JoinTokens"]["Worker"] != before["JoinTokens"]["Worker"]
    assert after["JoinTokens"]["Manager"] == before["JoinTokens"]["Manager"]
    assert backend.rotated == [(True, False)]


async def test_the_longest_heartbeat_is_shown_as_it_was_given(api):
    """A larger value would overflow in typed clients."""
    shown = await get(api, "/swarm")
    longest = {"HeartbeatPeriod": 2**63 - 1}
    path = f"/swarm/update?version={shown['Version']['Index']}"
    assert (await ask(api, "POST", path, {**shown["Spec"], "Dispatcher": longest})).status == 200
    assert (await get(api, "/swarm"))["Spec"]["Dispatcher"] == longest


async def test_rotating_a_join_token_succeeds_despite_concurrent_cluster_writes(api, backend):
    """A concurrent write of the cluster object does not fail the request."""
    before, backend.conflicts = await get(api, "/swarm"), 4
    path = f"/swarm/update?version={before['Version']['Index']}&rotateWorkerToken=true"
    assert (await ask(api, "POST", path, before["Spec"])).status == 200
    after = await get(api, "/swarm")
    assert after["JoinTokens"]["Worker"] != before["JoinTokens"]["Worker"]


def step(backend: FakeBackend) -> None:
    """Give the node its desired credentials, then advance the CA rotation by one step."""
    cluster, [node] = backend.store.cluster, backend.store.nodes()
    assert cluster is not None
    assert node.description is not None
    description = replace(node.description, credentials=ca_rotation.desired_credentials(cluster))
    backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, description=description),)))
    changed = ca_rotation.advance(cluster, backend.store.nodes(), backend.now(), Random(1))
    if changed is not None:
        backend.apply(PutCluster(cluster=changed, expect=cluster.version))


async def test_the_stock_client_can_follow_a_rotation_of_the_ca(api, backend):
    """The client compares each node's TLSInfo with the swarm's, and waits for the end."""
    cluster = backend.store.cluster
    assert cluster is not None
    root = ca.create_root(backend.now())
    backend.apply(PutCluster(cluster=replace(cluster, root_ca=root), expect=cluster.version))
    before = await get(api, "/swarm")
    assert "ForceRotate" not in before["Spec"]["CAConfig"]
    body = before["Spec"] | {"CAConfig": before["Spec"]["CAConfig"] | {"ForceRotate": 1}}
    path = f"/swarm/update?version={before['Version']['Index']}"
    assert (await ask(api, "POST", path, body)).status == 200
    seen = []
    for _ in range(4):
        swarm, [node] = await get(api, "/swarm"), await get(api, "/nodes")
        assert swarm["Spec"] == body
        wanted, held = swarm["TLSInfo"], node["Description"]["TLSInfo"]
        trusts_old = held.get("TrustRoot") == root.cert
        seen.append((swarm["RootRotationInProgress"], trusts_old, held == wanted))
        step(backend)
    # The stages: begun; the new CA issues; the new CA is the only root; the node trusts it.
    assert seen == [
        (True, True, False),
        (True, True, False),
        (False, False, False),
        (False, False, True),
    ]
    path = f"/swarm/update?version={(await get(api, '/swarm'))['Version']['Index']}"
    assert (await ask(api, "POST", path, body)).status == 200
    assert not (await get(api, "/swarm"))["RootRotationInProgress"], "the same wish is no new one"


async def test_autolock_is_turned_on_its_key_replaced_and_turned_off(api):
    async def change(*, on: bool, rotate: bool = False) -> str:
        now = await get(api, "/swarm")
        spec = {**now["Spec"], "EncryptionConfig": {"AutoLockManagers": on}}
        query = f"version={now['Version']['Index']}&rotateManagerUnlockKey={str(rotate).lower()}"
        assert (await ask(api, "POST", f"/swarm/update?{query}", spec)).status == 200
        assert (await get(api, "/swarm"))["Spec"] == spec
        return str((await get(api, "/swarm/unlockkey"))["UnlockKey"])

    assert await change(on=False, rotate=True) == ""
    first = await change(on=True)
    assert re.fullmatch(r"SWMKEY-1-[0-9A-Za-z+/]{43}", first)
    assert await change(on=True) == first
    second = await change(on=True, rotate=True)
    assert second not in {"", first}
    assert await change(on=False) == ""


@pytest.mark.parametrize(
    "body",
    [{"AutoLockManagers": True}, {"Spec": {"EncryptionConfig": {"AutoLockManagers": True}}}],
)
async def test_init_can_enable_autolock(api, backend, body):
    backend.become(LocalState(state="inactive"))
    backend.store = FakeBackend(active=False).store
    assert (await ask(api, "POST", "/swarm/init", body)).status == 200
    assert (await get(api, "/swarm"))["Spec"]["EncryptionConfig"] == {"AutoLockManagers": True}
    assert (await get(api, "/swarm/unlockkey"))["UnlockKey"].startswith("SWMKEY-1-")


async def test_a_locked_manager_refuses_with_advice_until_it_is_unlocked(api, backend):
    """Every swarm route answers with Docker's message."""
    backend.become(LocalState(state="locked", error=messages.LOCKED))
    for path in ("/swarm", "/swarm/unlockkey", "/nodes", "/services", "/tasks", "/secrets"):
        reply = await ask(api, "GET", path)
        assert (reply.status, reply.message) == (503, messages.LOCKED)
        assert b"swarmlet unlock" in reply.body
    info = (await get(api, "/info"))["Swarm"]
    assert (info["LocalNodeState"], info["ControlAvailable"]) == ("locked", False)

    wrong = await ask(api, "POST", "/swarm/unlock", {"UnlockKey": "SWMKEY-1-wrong"})
    assert (wrong.status, wrong.message) == (
        401,
        "swarm could not be unlocked: invalid key provided",
    )
    assert (
        await ask(api, "POST", "/swarm/unlock", {"UnlockKey": backend.unlock_key})
    ).status == 200
    again = await ask(api, "POST", "/swarm/unlock", {"UnlockKey": backend.unlock_key})
    assert (again.status, again.message) == (409, "swarm is not locked")


# --- nodes ---


async def test_a_node_is_found_by_id_name_and_prefix(api, backend):
    node = backend.add_node("worker1")
    for wanted in (node.id, "worker1", node.id[:6]):
        assert (await get(api, f"/nodes/{wanted}"))["ID"] == node.id
    missing = await ask(api, "GET", "/nodes/nope")
    assert (missing.status, missing.message) == (404, "node nope not found")


async def test_two_nodes_of_one_name_are_ambiguous(api, backend):
    for _ in range(2):
        backend.add_node("twin")
    reply = await ask(api, "GET", "/nodes/twin")
    assert (reply.status, reply.message) == (400, "node twin is ambiguous (2 matches found)")


async def test_node_update_replaces_labels_and_availability(api, backend):
    node = backend.add_node("worker1")
    body = {"Labels": {"a": "b"}, "Role": "worker", "Availability": "drain"}
    path = f"/nodes/{node.id}/update?version="
    assert (await ask(api, "POST", path + str(node.version), body)).status == 200
    after = await get(api, "/nodes/worker1")
    assert after["Spec"] == body
    assert "ManagerStatus" not in after
    stale = await ask(api, "POST", path + str(node.version), body)
    assert stale.message == "rpc error: code = Unknown desc = update out of sequence"


def write_concurrently(
    backend: FakeBackend, monkeypatch: pytest.MonkeyPatch, write_status: Callable[[], None]
) -> None:
    """Make a status write now, and again just before the next proposal."""
    propose = backend.propose

    async def late(*commands: AnyCommand) -> None:
        monkeypatch.setattr(backend, "propose", propose)
        write_status()
        await propose(*commands)

    write_status()
    monkeypatch.setattr(backend, "propose", late)


async def test_a_status_change_of_a_node_does_not_conflict_with_its_update(
    api, backend, monkeypatch
):
    """Neither before the request arrives, nor between its check and its commit."""
    node = backend.add_node("worker1")
    states = itertools.cycle([NodeState.DOWN, NodeState.READY])

    def write_status() -> None:
        status = replace(node.status, state=next(states))
        backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, status=status),)))

    write_concurrently(backend, monkeypatch, write_status)
    path = f"/nodes/worker1/update?version={node.version}"
    body = {"Labels": {"a": "b"}, "Role": "worker", "Availability": "drain"}
    assert (await ask(api, "POST", path, body)).status == 200
    after = await get(api, "/nodes/worker1")
    assert (after["Spec"], after["Status"]["State"]) == (body, "ready")
    again = await ask(api, "POST", path, body | {"Labels": {}})
    assert (again.status, again.message) == (500, OutOfSequence().message)
    write_concurrently(backend, monkeypatch, write_status)
    assert (await ask(api, "DELETE", "/nodes/worker1?force=1")).status == 200


async def test_a_swarm_update_succeeds_despite_a_concurrent_internal_write(
    api, backend, monkeypatch
):
    """Here an API client is added while the settings are changed."""
    before = await get(api, "/swarm")
    client = ApiClient(name="ci", serial="f", created_at=START, expires_at=START, roots=())

    def write_status() -> None:
        cluster = backend.store.cluster
        assert cluster is not None
        changed = replace(cluster, api_clients=(*cluster.api_clients, client))
        backend.apply(PutCluster(cluster=changed, expect=cluster.version))

    write_concurrently(backend, monkeypatch, write_status)
    path = f"/swarm/update?version={before['Version']['Index']}"
    changed = {**before["Spec"], "Orchestration": {"TaskHistoryRetentionLimit": 2}}
    assert (await ask(api, "POST", path, changed)).status == 200
    assert backend.store.cluster is not None
    assert backend.store.cluster.api_clients == (client, client)
    again = await ask(api, "POST", path, before["Spec"])
    assert (again.status, again.message) == (500, OutOfSequence().message)


async def test_a_role_change_is_committed_with_the_rest_of_the_node_spec(api, backend):
    node = backend.add_node("worker1")
    body = {"Labels": {"x": "y"}, "Role": "manager", "Availability": "active"}
    before = backend.store.index
    reply = await ask(api, "POST", f"/nodes/worker1/update?version={node.version}", body)
    assert reply.status == 200
    assert backend.store.index == before + 1  # one atomic entry
    after = await get(api, "/nodes/worker1")
    assert after["Spec"] == body
    assert after["ManagerStatus"]["Reachability"] == "reachable"


async def test_an_unfinished_promotion_gives_503_also_when_the_request_is_repeated(
    api, backend, monkeypatch
):
    async def incomplete(_node_id: str, role: Role) -> None:
        raise role_change_pending("worker1", role, 20)

    monkeypatch.setattr(backend, "wait_role", incomplete)
    backend.add_node("worker1")
    for labels, status in (({}, 503), ({}, 503), ({"only": "labels"}, 200)):
        version = (await get(api, "/nodes/worker1"))["Version"]["Index"]
        body = {"Labels": labels, "Role": "manager", "Availability": "active"}
        reply = await ask(api, "POST", f"/nodes/worker1/update?version={version}", body)
        assert reply.status == status


def test_a_promotion_that_times_out_names_port_2377_only_as_the_default():
    assert "(2377/tcp by default)" in role_change_pending("worker1", Role.MANAGER, 20).advice


async def test_leadership_can_be_transferred_to_a_manager_but_not_to_a_worker(api, backend):
    backend.add_node("worker1")
    refused = await ask(api, "POST", "/swarmlet/nodes/worker1/lead")
    assert (refused.status, backend.led_by) == (400, "")
    assert "is not a manager" in refused.message
    own = backend.local_state().node_id
    assert (await ask(api, "POST", f"/swarmlet/nodes/{own}/lead")).status == 200
    assert backend.led_by == own


async def test_a_failed_transfer_of_leadership_names_the_host(api, backend, monkeypatch):
    async def refuse(node_id):
        raise NoSuccessor(node_id)

    monkeypatch.setattr(backend, "transfer_leadership", refuse)
    own = backend.store.node(backend.local_state().node_id)
    assert own.hostname not in {"", own.id}
    refused = await ask(api, "POST", f"/swarmlet/nodes/{own.id}/lead")
    assert refused.message.startswith(f"{own.hostname} cannot take over now")


async def test_refused_demotions_and_removals_reach_the_client_in_dockers_words(api, backend):
    own = backend.local_state().node_id
    version = (await get(api, f"/nodes/{own}"))["Version"]["Index"]
    body = {"Role": "worker", "Availability": "active"}
    last = await ask(api, "POST", f"/nodes/{own}/update?version={version}", body)
    assert (last.status, last.message) == (
        400,
        (
            "rpc error: code = FailedPrecondition desc = "
            "attempting to demote the last manager of the swarm"
        ),
    )
    manager = await ask(api, "DELETE", f"/nodes/{own}")
    assert manager.message == (
        f"rpc error: code = FailedPrecondition desc = node {own} is a cluster manager and is a "
        "member of the raft cluster. It must be demoted to worker before removal"
    )
    node = backend.add_node("up")
    assert (await ask(api, "DELETE", "/nodes/up")).status == 400
    assert (await ask(api, "DELETE", "/nodes/up?force=1")).status == 200
    assert backend.store.node(node.id) is None


@pytest.mark.parametrize("body", [{"Role": "boss"}, {"Role": "worker", "Availability": ""}])
async def test_a_node_needs_a_role_and_an_availability(api, body):
    reply = await ask(api, "POST", "/nodes/n1/update?version=1", body)
    assert reply.status == 400
    assert reply.message.startswith("invalid ")


async def test_nodes_are_filtered_by_name_role_membership_label_and_id(api, backend):
    node = backend.add_node("worker1")
    body = {"Labels": {"zone": "a"}, "Role": "worker", "Availability": "active"}
    await ask(api, "POST", f"/nodes/worker1/update?version={node.version}", body)

    async def names(**filters: Json) -> list[str]:
        stored = await get(api, "/nodes", **filters)
        return sorted(n["Description"]["Hostname"] for n in stored)

    assert await names() == ["n1", "worker1"]
    assert await names(name=["work"]) == ["worker1"]
    assert await names(name={"n1": True, "work": True}) == ["n1", "worker1"]
    assert await names(role=["manager"]) == ["n1"]
    assert await names(membership=["accepted"]) == ["n1", "worker1"]
    assert await names(membership=["pending"]) == []
    assert await names(**{"node.label": ["zone"]}) == ["worker1"]
    assert await names(**{"node.label": ["zone=b"]}) == []
    assert await names(id=[node.id[:5]]) == ["worker1"]


# --- services ---


async def test_a_service_is_created_as_asked(api, backend):
    service_id = await create(api, X_Registry_Auth="e30=")
    assert service(backend).registry_auth == "e30="
    for wanted in (service_id, "web", service_id[:7]):
        shown = await get(api, f"/services/{wanted}")
        assert shown["ID"] == service_id
    shown = await get(api, "/services/web")
    assert shown["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
    assert shown["Spec"]["Labels"] == {"l": "1"}
    assert "UpdateStatus" not in shown
    assert "PreviousSpec" not in shown


async def test_a_service_without_a_name_gets_one(api, backend, monkeypatch):
    """The Docker CLI leaves naming to the daemon; a name in use gets a suffix."""
    monkeypatch.setattr("swarmlet.api.routes.services.generate_name", lambda _: "calm_otter")
    ids = [await create(api, spec(Name="")) for _ in range(2)]
    names = {s.id: s.spec.name for s in backend.store.services()}
    assert [names[ident] for ident in ids] == ["calm_otter", f"calm_otter_{ids[1][:5]}"]


async def test_field_names_match_without_case_and_null_is_absent(api, backend):
    body = {
        "name": "web",
        "LABELS": None,
        "taskTemplate": {
            "containerspec": {"image": "busybox", "HealthCheck": {"test": ["CMD", "true"]}}
        },
        "Unknown": {"x": [1]},
    }
    await create(api, body)
    container = service(backend).spec.task_template.container
    assert container.image == "busybox"
    assert container.healthcheck is not None
    assert container.healthcheck.test == ("CMD", "true")


async def test_null_in_a_list_of_strings_becomes_an_empty_string(api, backend):
    """Go's JSON decoder does the same."""
    await create(api, spec(TaskTemplate=template(Args=["echo", None])))
    assert service(backend).spec.task_template.container.args == ("echo", "")


async def test_port_protocol_and_mode_are_normalised_as_in_swarm(api, backend):
    """The Docker CLI passes on stack file values such as ``protocol: UDP``, ``mode: overlay``."""
    port = {"TargetPort": 80, "Protocol": "UDP", "PublishMode": "overlay"}
    await create(api, spec(EndpointSpec={"Mode": "VIP", "Ports": [port]}))
    endpoint = service(backend).spec.endpoint_spec
    assert endpoint is not None
    assert endpoint.mode == "vip"
    assert [(item.protocol, item.publish_mode) for item in endpoint.ports] == [("udp", "ingress")]


async def test_an_unknown_spread_descriptor_is_accepted_with_a_warning(api):
    """Docker accepts it too, and docker-py's tests use one."""
    over = [{"Spread": {"SpreadDescriptor": key}} for key in ("org.example", "node.labels.zone")]
    body = spec(TaskTemplate={**template(), "Placement": {"Preferences": over}})
    reply = await ask(api, "POST", "/services/create", body)
    assert isinstance(reply.json, dict)
    (warning,) = reply.json["Warnings"]
    assert '"org.example" has no effect' in warning
    shown = (await get(api, "/services/web"))["Spec"]["TaskTemplate"]["Placement"]
    assert shown["Preferences"] == over


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/services/create", SPEC),
        ("/secrets/create", {"Data": "YQ=="}),
        ("/configs/create", {"Data": "YQ=="}),
        ("/networks/create", {"Driver": "overlay"}),
    ],
)
async def test_names_that_differ_only_in_letter_case_are_the_same(api, path, body):
    assert (await ask(api, "POST", path, {**body, "Name": "Abc"})).status == 201
    refused = await ask(api, "POST", path, {**body, "Name": "abC"})
    assert refused.status == 409
    assert "Abc already exists" in refused.message


async def test_info_warns_while_the_secret_of_backups_is_missing(backend, tmp_path):
    api = Api(backend, EngineHttpClient(unix_connector(tmp_path / "none.sock")))
    service = with_volumes("db", "data", backup_to="/b", backup_secret="key")
    backend.apply(PutService(service=service, expect=0))
    assert "service name-db: backups fail until" in (await get(api, "/info"))["Warnings"][-1]
    backend.apply(PutSecret(secret=a_secret("key"), expect=0))
    assert "backups" not in str((await get(api, "/info"))["Warnings"])


async def test_a_pids_reservation_is_warned_of(api):
    reserved = {**template(), "Resources": {"Reservations": {"Pids": 5}}}
    created = await ask(api, "POST", "/services/create", spec(TaskTemplate=reserved))
    assert isinstance(created.json, dict)
    [warning] = created.json["Warnings"]
    assert warning == (
        "TaskTemplate.Resources.Reservations.Pids has no effect: only a limit has one"
    )


async def test_a_taken_name_is_a_conflict(api):
    await create(api)
    reply = await ask(api, "POST", "/services/create", SPEC)
    assert reply.status == 409
    assert "name conflicts with an existing object: service web already exists" in reply.message
    assert isinstance(reply.json, dict)
    assert reply.json["code"] == "exists"


async def test_all_problems_of_a_service_spec_come_in_one_message(api):
    body = spec(Name="-", TaskTemplate=template(Image=""), EndpointSpec={"Ports": [{}]})
    body["TaskTemplate"]["Placement"] = {"Constraints": ["node.role=manager"]}
    reply = await ask(api, "POST", "/services/create", body)
    assert reply.status == 400
    for text in (
        "name must be valid as a DNS name component",
        "TaskTemplate.ContainerSpec.Image: image reference must be provided",
        "EndpointSpec.Ports[0].TargetPort",
        "constraint expected one operator from ==, !=",
    ):
        assert text in reply.message


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "EOF"),
        (b"{", "invalid JSON"),
        (b"[]", "body: expected object, got array"),
        (b'{"Name": 3}', "Name: expected str, got int"),
        (
            b'{"TaskTemplate": {"ContainerSpec": {"Image": 3}}}',
            "TaskTemplate.ContainerSpec.Image: expected str, got int",
        ),
        (b'{"Name": NaN}', "invalid JSON"),
        (b'{"Name": "\xff"}', "invalid JSON"),
        (b'{"Name": "\\ud800"}', "invalid JSON"),
        (b'{"TaskTemplate": {"ForceUpdate": 9223372036854775808}}', "does not fit 64 bits"),
        (b"[" * 100_000, "levels deep"),
        (
            b'{"TaskTemplate": {"PluginSpec": ' + b'{"x":' * 40 + b"1" + b"}" * 42,
            "more than 32 levels deep",
        ),
        (
            b'{"UpdateConfig": {"Order": "backwards"}}',
            "UpdateConfig.Order: unrecognized update order backwards",
        ),
    ],
)
async def test_invalid_json_is_refused_with_the_path_of_the_error(api, body, text):
    reply = await ask(api, "POST", "/services/create", body)
    assert reply.status == 400, reply.body
    assert text in reply.message


async def test_an_oversized_body_gets_413(api):
    reply = await ask(api, "POST", "/services/create", b'{"Name": "' + b"x" * 5_000_000)
    assert reply.status == 413


async def test_update_and_rollback_config_are_returned_as_given(api):
    config = {
        "Parallelism": 4,
        "Delay": 1,
        "FailureAction": "rollback",
        "Monitor": 2,
        "MaxFailureRatio": 0.5,
        "Order": "start-first",
    }
    body = spec(UpdateConfig=config, RollbackConfig={**config, "FailureAction": "continue"})
    reply = await ask(api, "POST", "/services/create", body)
    assert isinstance(reply.json, dict)
    assert "Warnings" not in reply.json
    shown = (await get(api, "/services/web"))["Spec"]
    assert shown["UpdateConfig"] == config
    assert shown["RollbackConfig"] == {**config, "FailureAction": "continue"}


@pytest.mark.parametrize("ratio", [0, 1])
async def test_whole_floats_are_encoded_without_a_fraction_as_in_go(api, ratio):
    """``docker inspect`` prints the answer as it comes."""
    body = spec(UpdateConfig={"Parallelism": 1, "MaxFailureRatio": ratio})
    assert (await ask(api, "POST", "/services/create", body)).status == 201
    for query in ("", "?insertDefaults=true"):
        reply = await ask(api, "GET", f"/services/web{query}")
        assert f'"MaxFailureRatio":{ratio},'.encode() in reply.body


async def test_an_empty_endpoint_spec_shows_an_empty_endpoint(api):
    """The stock client sends an empty EndpointSpec."""
    assert (await ask(api, "POST", "/services/create", spec(EndpointSpec={}))).status == 201
    assert (await get(api, "/services/web"))["Endpoint"] == {"Spec": {}}


async def test_any_update_resumes_a_paused_update(api, backend):
    await create(api)
    backend.works = False
    await update(api, "web", spec(TaskTemplate=template(Env=["A=b"])))
    stored = service(backend)
    assert stored.update_status is not None
    stopped = replace(stored.update_status, state=UpdateState.PAUSED, message="update paused")
    backend.apply(SetUpdateStatus(id=stored.id, expect=stored.version, update_status=stopped))
    shown = await get(api, "/services/web")
    assert shown["UpdateStatus"]["State"] == "paused"
    assert "CompletedAt" not in shown["UpdateStatus"]
    await update(api, "web", spec(TaskTemplate=template(Env=["A=b"]), Labels={"a": "b"}))
    status = (await get(api, "/services/web"))["UpdateStatus"]
    assert (status["State"], status["Message"]) == ("updating", "update in progress")


async def test_a_task_is_up_to_date_if_its_spec_equals_the_current_one(api, backend):
    """Also after a change and its reversal, although the spec version differs."""
    await create(api)
    backend.works = False
    await update(api, "web", spec(TaskTemplate=template(Env=["A=b"])))
    current = {"service": {"web": True}, "_up-to-date": {"true": True}}
    assert await get(api, "/tasks", **current) == []
    await update(api, "web", SPEC)
    assert len(await get(api, "/tasks", **current)) == 2


async def test_the_max_attempts_default_is_shown_and_sending_it_back_replaces_no_task(api, backend):
    """``docker stack deploy`` sends MaxAttempts only if the file has it; Swarm always shows it."""
    await create(api, spec(TaskTemplate=template() | {"RestartPolicy": {"Condition": "any"}}))
    tasks = {t.id for t in backend.store.tasks()}
    shown = (await get(api, "/services/web"))["Spec"]
    assert shown["TaskTemplate"]["RestartPolicy"] == {"Condition": "any", "MaxAttempts": 0}
    await update(api, "web", shown)
    assert {t.id for t in backend.store.tasks()} == tasks


async def test_insert_defaults_fills_in_unset_fields(api):
    await create(api)
    plain = (await get(api, "/services/web"))["Spec"]
    assert "UpdateConfig" not in plain
    full = (await ask(api, "GET", "/services/web?insertDefaults=true")).json
    assert isinstance(full, dict)
    assert full["Spec"]["TaskTemplate"]["RestartPolicy"] == {
        "Condition": "any",
        "Delay": 5_000_000_000,
        "MaxAttempts": 0,
    }
    assert full["Spec"]["UpdateConfig"] == full["Spec"]["RollbackConfig"]
    assert full["Spec"]["EndpointSpec"] == {"Mode": "vip"}


async def test_a_default_monitor_period_that_a_client_sends_back_does_not_count_as_set(
    api, backend
):
    await create(api)
    for _ in range(2):
        shown = (await get(api, "/services/web?insertDefaults=true"))["Spec"]
        await update(api, "web", shown)
        assert trial.applies_to(service(backend).spec)
    del shown["RollbackConfig"]
    await update(api, "web", shown)
    assert not trial.applies_to(service(backend).spec)


async def test_changing_other_update_settings_does_not_make_the_default_monitor_count_as_set(
    api, backend
):
    await create(api)
    for own in ({"UpdateConfig": {"FailureAction": "rollback"}}, {}):
        shown = (await get(api, "/services/web?insertDefaults=true"))["Spec"]
        await update(api, "web", shown | own)
        assert trial.applies_to(service(backend).spec)


async def test_sending_back_an_inspected_spec_restarts_no_task(api, backend):
    await create(api)
    tasks = {t.id for t in backend.store.tasks()}
    shown = (await get(api, "/services/web"))["Spec"]
    assert shown["TaskTemplate"]["Runtime"] == "container"
    reply = await update(api, "web", {**shown, "Labels": {"new": "1"}})
    assert reply.json == {"Warnings": None}
    assert {t.id for t in backend.store.tasks()} == tasks
    assert service(backend).update_status is None


@pytest.mark.parametrize(
    ("part", "text"),
    [
        (
            {"DNSConfig": {"Nameservers": ["10.0.0.1", "::1", "resolver.local"]}},
            'DNSConfig.Nameservers[2]: "resolver.local": a name server needs an IP address',
        ),
        (
            {"Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Mode": 2**32}}]},
            "Mounts[0].TmpfsOptions.Mode: cannot be 4294967296",
        ),
    ],
)
async def test_values_that_typed_clients_cannot_decode_are_refused_and_hidden(
    api, backend, part, text
):
    """A value that an older version stored must not break a client's whole list."""
    refused = await ask(api, "POST", "/services/create", spec(TaskTemplate=template(**part)))
    assert refused.status == 400
    assert text in refused.message
    await create(api)
    stored = service(backend)
    container = bodies.decode_body(msgspec.json.encode(part), ContainerSpec)
    container = replace(
        stored.spec.task_template.container,
        **{name: value for name in ("dns_config", "mounts") if (value := getattr(container, name))},
    )
    old = replace(stored.spec.task_template, container_spec=container)
    changed = replace(stored, spec=replace(stored.spec, task_template=old))
    await backend.propose(PutService(service=changed, expect=stored.version))
    shown = (await get(api, "/services"))[0]["Spec"]
    for seen in (shown, *(task["Spec"] for task in await get(api, "/tasks"))):
        assert "resolver.local" not in str(seen)
        assert str(2**32) not in str(seen)


async def test_scaling_replaces_no_task(api, backend):
    await create(api)
    await update(api, "web", spec(Mode={"Replicated": {"Replicas": 3}}))
    status = (await ask(api, "GET", "/services?status=true")).json
    assert isinstance(status, list)
    assert status[0]["ServiceStatus"] == {
        "RunningTasks": 3,
        "DesiredTasks": 3,
        "CompletedTasks": 0,
    }
    assert service(backend).update_status is None


async def test_service_health_is_included_only_on_request(api):
    await create(api, spec(Mode={"Replicated": {"Replicas": 2}}))
    assert "Health" not in await get(api, "/services/web")
    shown = (await ask(api, "GET", "/services/web?health=true")).json
    assert isinstance(shown, dict)
    health = shown["Health"]
    assert (health["State"], health["RunningTasks"], health["DesiredTasks"]) == ("running", 2, 2)
    assert health["Reasons"] == []


async def test_the_update_status_is_set_before_the_update_call_returns(api, backend):
    await create(api)
    backend.works = False
    await update(api, "web", spec(TaskTemplate=template(Env=["A=b"])))
    shown = await get(api, "/services/web")
    assert shown["UpdateStatus"]["State"] == "updating"
    assert shown["UpdateStatus"]["Message"] == "update in progress"
    assert "CompletedAt" not in shown["UpdateStatus"]
    assert "Env" not in shown["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]
    shown = await get(api, "/services/web?insertDefaults=true")
    assert "RestartPolicy" in shown["Spec"]["TaskTemplate"]
    assert "RestartPolicy" not in shown["PreviousSpec"]["TaskTemplate"]  # shown as it was given
    current = {"service": {"web": True}, "_up-to-date": {"true": True}}
    assert await get(api, "/tasks", **current) == []
    backend.work()
    assert len(await get(api, "/tasks", **current)) == 2
    assert (await get(api, "/services/web"))["UpdateStatus"]["State"] == "completed"


async def test_rollback_swaps_the_current_and_the_previous_spec(api, backend):
    await create(api)
    refused = await update(api, "web", SPEC, "&rollback=previous")
    assert (refused.status, refused.message) == (400, "service web does not have a previous spec")
    await update(api, "web", spec(TaskTemplate=template(Env=["A=b"])), X_Registry_Auth="bmV3")
    backend.works = False
    assert (await update(api, "web", {}, "&rollback=previous")).status == 200
    stored = service(backend)
    assert stored.spec.task_template.container.env == ()
    assert stored.previous_spec is not None
    assert stored.previous_spec.task_template.container.env == ("A=b",)
    assert (stored.registry_auth, stored.previous_registry_auth) == ("", "bmV3")
    shown = (await get(api, "/services/web"))["UpdateStatus"]
    assert (shown["State"], shown["Message"]) == (
        "rollback_started",
        "manually requested rollback",
    )


async def test_registry_auth_comes_from_the_header_or_a_spec(api, backend):
    await create(api, X_Registry_Auth="one")
    early = await update(api, "web", SPEC, "&registryAuthFrom=previous-spec")
    assert (early.status, early.message) == (400, "service web does not have a previous spec")
    await update(api, "web", SPEC, X_Registry_Auth="two")
    await update(api, "web", SPEC)
    assert service(backend).registry_auth == "two"
    await update(api, "web", SPEC, "&registryAuthFrom=spec")
    assert service(backend).registry_auth == "two"
    await update(api, "web", SPEC, X_Registry_Auth="three")
    await update(api, "web", SPEC, "&registryAuthFrom=previous-spec")
    assert service(backend).registry_auth == "two"
    assert (await update(api, "web", SPEC, "&registryAuthFrom=moon")).status == 400


async def test_an_update_cannot_rename_change_mode_or_use_an_old_version(api):
    await create(api)
    rename = await update(api, "web", spec(Name="other"))
    assert (rename.status, rename.message) == (400, "renaming services is not supported")
    mode = await update(api, "web", spec(Mode={"Global": {}}))
    assert (mode.status, mode.message) == (400, "service mode change is not allowed")
    stale = await ask(api, "POST", "/services/web/update?version=1", SPEC)
    assert stale.status == 500
    assert stale.message == "rpc error: code = Unknown desc = update out of sequence"


async def test_removing_a_service_removes_its_tasks(api, backend):
    await create(api)
    assert (await ask(api, "DELETE", "/services/web")).status == 200
    assert await get(api, "/services") == []
    assert await get(api, "/tasks") == []
    gone = await ask(api, "DELETE", "/services/web")
    assert (gone.status, gone.message) == (404, "service web not found")


async def test_tasks_of_a_removed_service_are_found_by_its_labels_until_they_stopped(api, backend):
    """So ``docker stack rm --detach=false`` waits for them."""
    await create(api)
    backend.works = False
    assert (await ask(api, "DELETE", "/services/web")).status == 200
    assert len(await get(api, "/tasks", label=["l=1"])) == 2
    assert await get(api, "/tasks", label=["l=2"]) == []
    assert await get(api, "/tasks", **{"_up-to-date": ["true"]}) == []
    backend.work()
    assert await get(api, "/tasks", label=["l=1"]) == []


async def test_the_service_list_is_current_after_each_change(api):
    """The cache of list entries must not outlive a change."""
    await create(api)
    await create(api, spec(Name="api"))
    for labels in ({}, {"new": "1"}):
        await update(api, "web", spec(Labels=labels))
        shown = [await get(api, f"/services/{name}") for name in ("api", "web")]
        for listed in (await get(api, "/services"), await get(api, "/services")):
            assert sorted(listed, key=lambda item: item["Spec"]["Name"]) == shown
        with_status = (await ask(api, "GET", "/services?status=1")).json
        assert isinstance(with_status, list)
        assert all(item.pop("ServiceStatus") for item in with_status)
        assert with_status == await get(api, "/services")


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/services", "status"),
        ("/services/web", "insertDefaults"),
        ("/networks/ingress", "verbose"),
        ("/swarm/update?version={version}", "rotateWorkerToken"),
    ],
)
async def test_a_flag_that_is_neither_yes_nor_no_is_refused(api, path, name):
    await create(api)
    version = (await get(api, "/swarm"))["Version"]["Index"]
    path = path.format(version=version)
    method = "POST" if "?" in path else "GET"
    target = f"{path}{'&' if '?' in path else '?'}{name}=maybe"
    body = {"Labels": {"a": "b"}} if method == "POST" else None
    refused = await ask(api, method, target, body)
    assert (refused.status, refused.message) == (400, f"invalid value for {name}: maybe")
    assert (await get(api, "/swarm"))["Version"]["Index"] == version


async def test_services_are_filtered_by_name_mode_label_and_runtime(api):
    await create(api)
    await create(api, spec(Name="api", Labels={}, Mode={"Global": {}}))

    async def names(**filters: Json) -> list[str]:
        return sorted(s["Spec"]["Name"] for s in await get(api, "/services", **filters))

    assert await names(name=["we"]) == ["web"]
    assert await names(mode=["global"]) == ["api"]
    assert await names(mode=["global", "replicated"]) == ["api", "web"]
    assert await names(label=["l=1", "l"]) == ["web"]
    assert await names(label=["l=1", "m"]) == []
    assert await names(runtime=["plugin"]) == []


@pytest.mark.parametrize(
    ("path", "filters"),
    [
        ("/services", '{"nope":["x"]}'),
        ("/nodes", '{"name":"x"}'),
        ("/tasks", '{"desired-state":["asleep"]}'),
        ("/nodes", '{"role":["boss"]}'),
        ("/tasks", "["),
        ("/tasks", "3"),
    ],
)
async def test_wrong_filters_are_refused(api, path, filters):
    reply = await ask(api, "GET", f"{path}?filters={quote(filters)}")
    assert reply.status == 400
    assert "filter" in reply.message


# --- tasks ---


async def test_restarting_a_task_stops_it_and_cannot_be_repeated(api, backend):
    service_id = await create(api)
    task = next(iter(backend.store.tasks_of_service(service_id)))
    path = f"/swarmlet/tasks/{task.id}/restart"
    assert (await ask(api, "POST", path)).status == 200
    after = backend.store.task(task.id)
    assert after is not None
    assert not after.is_active
    again = await ask(api, "POST", path)
    assert (again.status, again.message) == (
        400,
        f"task {task.id} has already stopped or been replaced",
    )


async def test_tasks_are_listed_by_every_filter(api, backend):
    service_id = await create(api)
    await create(api, spec(Name="other", Labels={}, Mode={"Replicated": {"Replicas": 1}}))
    first = next(iter(backend.store.tasks_of_service(service_id)))
    backend.end(first, TaskState.FAILED)

    async def count(**filters: Json) -> int:
        return len(await get(api, "/tasks", **filters))

    assert await count() == 3
    assert await count(service=["web"]) == 2
    assert await count(service=["web", "other"]) == 3
    assert await count(label=["l=1"]) == 2
    assert await count(node=["n1"]) == 3
    assert await count(id=[first.id]) == 1
    assert await count(name=["web"]) == 2
    assert await count(name=[first.name]) == 1
    assert await count(**{"desired-state": ["running"]}) == 2
    assert await count(**{"desired-state": ["shutdown"], "service": ["web"]}) == 1
    assert await count(**{"_up-to-date": ["true"]}) == 3
    assert await count(**{"_up-to-date": ["false"]}) == 0
    assert (await ask(api, "GET", "/tasks?filters=%7B%22node%22:[%22x%22]%7D")).status == 404
    for wanted in (first.id, first.id[:9], first.name):
        assert (await get(api, f"/tasks/{wanted}"))["Status"]["State"] == "failed"


# --- staleness and quorum ---


async def test_a_stale_read_is_answered_at_once_and_says_so(api, backend):
    await create(api)
    backend.quorum, backend.behind, backend.barriers = False, 'no "leader"\n(1 of 2)', 0
    history = "/swarmlet/services/web/history"
    for path in ("/services", "/services/web", history, "/nodes", "/swarm", "/info", "/tasks"):
        reply = await ask(api, "GET", path)
        assert reply.status == 200
        assert reply.headers["swarmlet-stale"] == "no 'leader' (1 of 2)"
        assert reply.headers["warning"].startswith("110 swarmlet")
    assert backend.barriers == 0


async def test_a_managers_error_is_sent_in_a_response_header(api, backend):
    """Otherwise a list would not reveal a split cluster."""
    assert "swarmlet-error" not in (await ask(api, "GET", "/nodes")).headers
    backend.become(replace(backend.local_state(), error="two\nclusters"))
    assert (await ask(api, "GET", "/nodes")).headers["swarmlet-error"] == "two clusters"
    assert b'"Error":"two\\nclusters"' in (await ask(api, "GET", "/info")).body


@pytest.mark.parametrize(
    "path", ["/services/web", "/services", "/tasks", "/nodes", "/nodes/n1", "/swarm"]
)
async def test_a_read_waits_for_writes_made_elsewhere(api, backend, path):
    await create(api)
    backend.barriers = 0
    reply = await ask(api, "GET", path)
    assert backend.barriers == 1
    assert "swarmlet-stale" not in reply.headers


@pytest.mark.parametrize("path", ["/services", "/services/web", "/tasks", "/nodes", "/swarm"])
@pytest.mark.parametrize("why", [LeaderTimeout(), ReplicaBehind(applied=3, committed=5)])
async def test_a_read_does_not_wait_long_for_a_leader_or_a_replica(
    api, backend, path, why, monkeypatch
):
    """A read returns the local state marked as stale; a write fails."""
    await create(api)
    waits: list[float] = []

    async def barrier(*, within: float = 2.0) -> None:
        waits.append(within)
        raise why

    monkeypatch.setattr(backend, "barrier", barrier)
    reply = await ask(api, "GET", path)
    assert reply.status == 200
    assert reply.headers["swarmlet-stale"] == why.message
    reply = await ask(api, "DELETE", "/services/web")
    assert (reply.status, reply.message) == (503, why.message)
    assert waits == [READ_BARRIER_TIMEOUT, 2.0]


async def test_a_read_during_quorum_loss_is_marked_stale(api, backend):
    await create(api)
    backend.quorum = False  # and nobody has noticed yet
    reply = await ask(api, "GET", "/services/web")
    assert reply.status == 200
    assert "no leader" in reply.headers["swarmlet-stale"]
    assert (await ask(api, "DELETE", "/services/web")).status == 503


async def test_a_label_change_does_not_end_a_running_update(api, backend):
    await create(api)
    backend.works = False
    changed = spec(TaskTemplate=template(Env=["A=b"]))
    await update(api, "web", changed)
    await update(api, "web", {**changed, "Labels": {"x": "y"}})
    assert (await get(api, "/services/web"))["UpdateStatus"]["State"] == "updating"
    backend.work()
    await update(api, "web", {**changed, "Labels": {"x": "z"}})
    assert "UpdateStatus" not in await get(api, "/services/web")


async def test_a_write_without_quorum_says_what_is_missing(api, backend):
    backend.quorum = False
    reply = await ask(api, "POST", "/services/create", SPEC)
    assert reply.status == 503
    assert reply.json == {
        "message": "the swarm has no leader: 1 of 2 needed managers answer",
        "code": "no-quorum",
        "advice": "start the missing managers (swarmlet node ls shows them); "
        "running tasks continue, but nothing can be changed until then",
    }


async def test_a_worker_refuses_manager_routes_with_dockers_message(api, backend):
    backend.become(LocalState(state="active", role=Role.WORKER))
    for method, path in (("GET", "/nodes"), ("GET", "/services/x"), ("GET", "/secrets")):
        reply = await ask(api, method, path)
        assert (reply.status, reply.message) == (503, messages.WORKER_ONLY)


async def test_inspect_shows_the_status_of_a_down_node(api, backend):
    node = backend.add_node("w")
    down = NodeStatus(state=NodeState.DOWN, message="heartbeat failure", addr="10.0.0.1")
    backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, status=down),)))
    assert (await get(api, "/nodes/w"))["Status"] == {
        "State": "down",
        "Message": "heartbeat failure",
        "Addr": "10.0.0.1",
    }


async def test_unknown_fields_and_values_of_a_spec_are_warned_of(api):
    container = {"image": "x", "Labels": {"own": "key"}, "Privileged": True, "Devices": []}
    ports = [{"TargetPort": 80, "PublishMode": "Host"}, {"TargetPort": 81, "PublishMode": "hots"}]
    body = {"TaskTemplate": {"ContainerSpec": container}, "EndpointSpec": {"Ports": ports}}
    assert (await ask(api, "POST", "/services/create", body)).json["Warnings"] == [
        "TaskTemplate.ContainerSpec.Privileged has no effect: there is no such field",
        "EndpointSpec.Ports[1].PublishMode: the value is unknown and counts as ingress",
    ]


async def test_cluster_encryption_needs_wireguard_on_nodes_and_survives_an_update_without_labels(
    api, backend
):
    async def update(labels):
        path = f"/swarm/update?version={(await get(api, '/swarm'))['Version']['Index']}"
        return await ask(api, "POST", path, {"Labels": labels})

    encrypted = {"swarmlet.network.encrypt": "true"}
    backend.store.format = backend.store.effective_format = FORMAT
    [node] = backend.store.nodes()
    assert "older release" in (await update(encrypted)).message
    description = replace(node.description, network_version=1, tunnel=keys(1))
    backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, description=description),)))
    assert (await update(encrypted)).status == 200
    assert (await update({})).status == 200
    assert (await get(api, "/swarm"))["Spec"]["Labels"] == encrypted


async def test_the_default_volume_policy_needs_new_managers_and_survives_an_update_without_labels(
    api, backend
):
    async def update(labels):
        path = f"/swarm/update?version={(await get(api, '/swarm'))['Version']['Index']}"
        return await ask(api, "POST", path, {"Labels": labels})

    moving = {"swarmlet.volumes.default-policy": "move"}
    backend.store.format = backend.store.effective_format = V0_4
    assert "older release" in (await update(moving)).message
    backend.store.format = backend.store.effective_format = FORMAT
    assert "one of move, none" in (await update(dict.fromkeys(moving, "stay"))).message
    assert (await update(moving)).status == 200
    assert (await update({})).status == 200
    assert (await get(api, "/swarm"))["Spec"]["Labels"] == moving
