"""Responses for each API version, and the errors for features that an engine or manager lacks."""

from urllib.parse import quote

import msgspec
import pytest
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.json_types import Json

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import VERSION, FakeEngine, Visit
from tests.unit.api.http_client import Reply, ask


class VersionedApi:
    """The API in front of a fake engine of one version, which gives one answer to all requests."""

    def __init__(self, engine: FakeEngine, backend: FakeBackend, version: str) -> None:
        self.api = Api(backend, EngineHttpClient(unix_connector(engine.path)), FEATURE_ROUTES)
        self.version = version
        self.answer: Json = {}
        self.bodies: list[Json] = []
        self._engine = engine
        engine.scripts["/version"] = self._send_version

    async def _send_version(self, visit: Visit) -> None:
        document = VERSION | {"ApiVersion": self.version}
        await visit.answer(200, msgspec.json.encode(document))

    async def _answer(self, visit: Visit) -> None:
        body = await visit.read_body()
        self.bodies.append(msgspec.json.decode(body) if body else None)
        await visit.answer(200, msgspec.json.encode(self.answer))

    async def ask(
        self, request: str, body: Json = None, *, version: str = "", **headers: str
    ) -> Reply:
        """Send a request, with or without an API version in its path."""
        method, target = request.split()
        for number in (self.version, version):
            self._engine.scripts[f"/v{number}{target.partition('?')[0]}"] = self._answer
        target = (f"/v{version}" if version else "") + target
        return await ask(self.api, method, target, body, **headers)

    @property
    def passed_on(self) -> str:
        """The last request, as the engine got it."""
        return self._engine.visits[-1].target


def before(version: str) -> str:
    return f"1.{int(version[2:]) - 1}"


# --- what an older engine would ignore ---

ARM = quote('{"os":"linux","architecture":"arm64"}')


@pytest.mark.parametrize(
    ("since", "request_", "what"),
    [
        ("1.42", "POST /containers/c/stop?signal=SIGINT", "stop --signal"),
        ("1.42", "POST /containers/c/restart?signal=SIGINT", "restart --signal"),
        ("1.46", f"POST /images/hub/a/push?platform={ARM}", "push --platform"),
        ("1.48", f"GET /images/get?names=a&platform={ARM}", "image save --platform"),
        ("1.48", f"GET /images/hub/a/get?platform={ARM}", "image save --platform"),
        ("1.48", f"POST /images/load?platform={ARM}", "image load --platform"),
        ("1.48", f"GET /images/a/history?platform={ARM}", "image history --platform"),
        ("1.48", f"GET /images/hub/a/json?platform={ARM}", "image inspect --platform"),
        ("1.50", f"DELETE /images/hub/a?platforms={ARM}", "image rm --platform"),
        ("1.54", "GET /images/json?manifests=1&identity=1", "the identity of images"),
        ("1.55", "GET /images/hub/a/attestations", "image attestations"),
        ("1.48", "POST /build/prune?max-used-space=5", "builder prune --max-used-space"),
        ("1.48", "POST /build/prune?min-free-space=5", "builder prune --min-free-space"),
    ],
)
async def test_a_query_parameter_that_the_engine_would_ignore_is_refused_by_name(
    engine, backend, since, request_, what
):
    """A client as old as the engine is not refused: its API version lacks the parameter too."""
    old = VersionedApi(engine, backend, before(since))
    refused = await old.ask(request_)
    assert refused.status == 400
    assert refused.message.startswith(f"{what} needs Docker Engine 2")
    assert (await old.ask(request_, version=before(since))).status == 200
    new = VersionedApi(engine, backend, since)
    assert (await new.ask(request_)).status == 200
    assert new.passed_on == f"/v{since}{request_.split()[1]}"


IFNAME = {"DriverOpts": {"com.docker.network.endpoint.ifname": "x0"}}
SYSCTLS = {"DriverOpts": {"com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.x=1"}}


def in_network(**config: Json) -> Json:
    return {"NetworkingConfig": {"EndpointsConfig": {"bridge": config}}}


def mounted(**mount: Json) -> Json:
    return {"HostConfig": {"Mounts": [mount]}}


@pytest.mark.parametrize(
    ("since", "path", "body", "what"),
    [
        ("1.48", "/containers/create", mounted(Type="image"), "a mount of an image"),
        ("1.48", "/containers/create", in_network(**IFNAME), "the name of an interface"),
        ("1.48", "/networks/n/connect", {"EndpointConfig": IFNAME}, "the name of an interface"),
        ("1.48", "/networks/n/connect", {"EndpointConfig": {"GwPriority": 1}}, "gw-priority"),
        ("1.46", "/networks/n/connect", {"EndpointConfig": SYSCTLS}, "a sysctl of one interface"),
        ("1.48", "/networks/create", {"Name": "n", "EnableIPv4": False}, "a network without IPv4"),
        ("1.55", "/containers/c/update", {"BlkioDeviceReadBps": [{}]}, "a limit for a block dev"),
    ],
)
async def test_a_body_field_that_the_engine_would_ignore_is_refused_by_name(
    engine, backend, since, path, body, what
):
    old = VersionedApi(engine, backend, before(since))
    refused = await old.ask(f"POST {path}", body)
    assert refused.status == 400
    assert refused.message.startswith(what)
    assert "needs Docker Engine 2" in refused.message
    new = VersionedApi(engine, backend, since)
    assert (await new.ask(f"POST {path}", body)).status == 200
    assert new.bodies[-1] == body


@pytest.mark.parametrize(
    ("since", "body", "what"),
    [
        ("1.43", {"HostConfig": {"Annotations": {"a": "b"}}}, "an annotation"),
        ("1.44", {"Healthcheck": {"StartInterval": 10**9}}, "health-start-interval"),
        ("1.46", mounted(Type="tmpfs", TmpfsOptions={"Options": [["noexec"]]}), "an option of a t"),
        ("1.46", in_network(**SYSCTLS), "a sysctl of one interface"),
        ("1.48", in_network(GwPriority=100), "gw-priority"),
    ],
)
async def test_a_minor_setting_that_the_engine_lacks_only_warns_at_container_create(
    engine, backend, since, body, what
):
    old = VersionedApi(engine, backend, before(since))
    old.answer = {"Id": "c", "Warnings": ["the engine's"]}
    created = await old.ask("POST /containers/create", body)
    own, ours = created.json["Warnings"]
    assert own == "the engine's"
    assert ours.startswith(what)
    assert ours.endswith("or newer, and has no effect on this node")
    for versioned, version in ((old, before(since)), (VersionedApi(engine, backend, since), "")):
        versioned.answer = old.answer
        created = await versioned.ask("POST /containers/create", body, version=version)
        assert created.json["Warnings"] == ["the engine's"]


async def test_build_prune_sends_reserved_space_as_keep_storage_to_an_older_engine(engine, backend):
    """An older engine would ignore the new name, and remove the whole cache."""
    for version, word in (("1.47", "keep-storage"), ("1.48", "reserved-space")):
        versioned = VersionedApi(engine, backend, version)
        assert (await versioned.ask("POST /build/prune?all=1&reserved-space=5")).status == 200
        assert versioned.passed_on == f"/v{version}/build/prune?all=1&{word}=5"


# --- sums of disk usage (1.52) ---

DISK = {
    "LayersSize": 100,
    "Images": [
        {"Containers": 1, "Size": 60, "SharedSize": 10},
        {"Containers": 0, "Size": 50, "SharedSize": 10},
    ],
    "Containers": [{"State": "running", "SizeRw": 3}, {"State": "exited", "SizeRw": 4}],
    "Volumes": [
        {"UsageData": {"RefCount": 1, "Size": 5}},
        {"UsageData": {"RefCount": 0, "Size": 6}},
        {"UsageData": None},
    ],
    "BuildCache": [
        {"InUse": True, "Shared": False, "Size": 7},
        {"InUse": False, "Shared": False, "Size": 8},
        {"InUse": False, "Shared": True, "Size": 9},
    ],
}


def usage(active: int, count: int, size: int, free: int) -> Json:
    return {"ActiveCount": active, "TotalCount": count, "TotalSize": size, "Reclaimable": free}


SUMS = {
    "ImageUsage": usage(1, 2, 100, 40),
    "ContainerUsage": usage(1, 2, 7, 4),
    "VolumeUsage": usage(1, 3, 11, 6),
    "BuildCacheUsage": usage(1, 3, 15, 8),
}


async def test_disk_usage_totals_are_computed_for_new_clients_of_an_older_engine(engine, backend):
    old = VersionedApi(engine, backend, "1.51")
    old.answer = DISK
    assert (await old.ask("GET /system/df")).json == DISK | SUMS
    assert (await old.ask("GET /system/df", version="1.51")).json == DISK
    shown = (await old.ask("GET /system/df?type=image&type=volume&verbose=1")).json
    assert shown == {
        name: SUMS[name] | {"Items": DISK[items]}
        for name, items in (("ImageUsage", "Images"), ("VolumeUsage", "Volumes"))
    }
    assert old.passed_on == "/v1.51/system/df?type=image&type=volume&verbose=1"
    assert (await old.ask("GET /system/df?type=x")).message == "unknown object type: x"
    new = VersionedApi(engine, backend, "1.52")
    new.answer = SUMS
    assert (await new.ask("GET /system/df")).json == SUMS


# --- networks (1.47, 1.52) ---


async def test_network_fields_depend_on_the_api_version_of_the_client(api):
    addresses = {"Driver": "default", "Config": [{"Subnet": "10.9.0.0/29", "Gateway": "10.9.0.1"}]}
    body = {"Name": "n", "Driver": "overlay", "IPAM": addresses}
    assert (await ask(api, "POST", "/networks/create", body)).status == 201
    template = {"ContainerSpec": {"Image": "i"}, "Networks": [{"Target": "n"}]}
    created = {"Name": "web", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}}}
    assert (await ask(api, "POST", "/services/create", created)).status == 201
    shown: Json = {}
    for version in ("1.46", "1.47", "1.51", "1.52"):
        shown[version] = (await ask(api, "GET", f"/v{version}/networks/n")).json
    assert [network.get("EnableIPv4") for network in shown.values()] == [None, True, True, True]
    assert "Status" not in shown["1.51"]
    # In use: the first and the last address, the gateway's and the service's.
    counts = {"IPsInUse": 4, "DynamicIPsAvailable": 4}
    assert shown["1.52"]["Status"] == {"IPAM": {"Subnets": {"10.9.0.0/29": counts}}}


# --- events (1.52) ---


@pytest.mark.parametrize(
    ("version", "accept", "form"),
    [
        ("1.51", "", "application/json"),
        ("1.52", "", "application/jsonl"),
        ("1.52", "*/*", "application/jsonl"),
        ("1.51", "application/json-seq", "application/json-seq"),
        ("1.55", "application/jsonl, application/x-ndjson;q=0.9", "application/jsonl"),
        ("1.55", "application/jsonl;q=0,application/x-ndjson;q=0.9", "application/x-ndjson"),
    ],
)
async def test_events_use_the_content_type_that_the_client_accepts(
    engine, backend, version, accept, form
):
    versioned = VersionedApi(engine, backend, "1.55")
    versioned.answer = {"Type": "container"}
    named = {"Accept": accept} if accept else {}
    reply = await versioned.ask("GET /events?since=1&until=2", version=version, **named)
    assert reply.headers["content-type"] == form
    assert reply.body.startswith(b"\x1e{" if form.endswith("seq") else b"{")


# --- swap of services (1.52) ---

LIMITS = {"Limits": {"MemoryBytes": 1 << 30}}
EMPTY: dict[str, Json] = {"Limits": {}, "Reservations": {}}
SWAP = {"SwapBytes": 0, "MemorySwappiness": 10}


def service(**resources: Json) -> Json:
    template = {"ContainerSpec": {"Image": "busybox"}, "Resources": resources}
    return {"Name": "web", "TaskTemplate": template}


async def resources(api: Api) -> Json:
    shown: Json = (await ask(api, "GET", "/services/web")).json
    return shown["Version"]["Index"], shown["Spec"]["TaskTemplate"].get("Resources")


async def test_a_service_stores_its_swap_settings(api):
    assert (await ask(api, "POST", "/services/create", service(**LIMITS, **SWAP))).status == 201
    assert (await resources(api))[1] == EMPTY | LIMITS | SWAP


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (LIMITS, LIMITS | SWAP),
        ({}, {"MemorySwappiness": 10}),
        (LIMITS | {"SwapBytes": 5}, LIMITS | SWAP | {"SwapBytes": 5}),
    ],
)
async def test_an_update_by_an_old_client_keeps_the_swap_settings(api, sent, kept):
    await ask(api, "POST", "/services/create", service(**LIMITS, **SWAP))
    version, _ = await resources(api)
    path = f"/v1.41/services/web/update?version={version}"
    assert (await ask(api, "POST", path, service(**sent))).status == 200
    assert (await resources(api))[1] == EMPTY | kept


async def test_swap_is_refused_while_a_manager_cannot_store_it(api, backend):
    backend.store.format = 5
    refused = await ask(api, "POST", "/services/create", service(**LIMITS, **SWAP))
    assert refused.message.startswith(
        "SwapBytes, MemorySwappiness: a manager with an older release"
    )
    assert (await ask(api, "POST", "/services/create", service(**LIMITS))).status == 201


async def test_network_connect_with_a_mac_address_is_accepted_for_an_old_engine(engine, backend):
    body = {"EndpointConfig": {"MacAddress": "02:00:00:00:00:01"}}
    reply = await VersionedApi(engine, backend, "1.41").ask("POST /networks/n/connect", body)
    assert reply.status == 200
