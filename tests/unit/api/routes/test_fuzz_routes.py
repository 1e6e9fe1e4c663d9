"""Fuzzes every route with nearly valid bodies: each is accepted or refused, never a crash.

A longer campaign: ``HYPOTHESIS_PROFILE=explore pytest tests/unit/api/routes/test_fuzz_routes.py``.
"""

import copy
import json
from typing import NamedTuple
from urllib.parse import quote

import msgspec
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.api.routes.table import ROUTES as CORE_ROUTES
from swarmlet.api.routing import Route
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.json_types import Json
from swarmlet.model.objects import Config, Secret
from swarmlet.model.specs import ConfigSpec, SecretSpec
from swarmlet.runtime.clock import wall_clock
from swarmlet.security import ca
from swarmlet.state.commands import PutCluster, PutConfig, PutSecret

from tests.unit.api.http.test_fuzz_http import Rig
from tests.unit.api.http_client import ask

ROOT = ca.create_root(wall_clock())
REQUEST = ca.signing_request(ca.new_key()).decode()

SERVICE: Json = {
    "Name": "web",
    "Labels": {"swarmlet.publish.address": "10.0.0.1", "swarmlet.shm-size": "1g"},
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "busybox:1",
            "Labels": {"swarmlet.lb.weight": "3", "swarmlet.lb.drain": "3"},
            "Command": ["a"],
            "Args": ["b"],
            "Hostname": "{{.Task.Slot}}",
            "Env": ["A=b", 'C={{index .Service.Labels "x"}}'],
            "Dir": "/x",
            "User": "u",
            "Groups": ["g"],
            "Privileges": {
                "SELinuxContext": {"Disable": True, "Level": "s0"},
                "Seccomp": {"Mode": "custom", "Profile": "e30="},
                "AppArmor": {"Mode": "disabled"},
                "NoNewPrivileges": True,
            },
            "StopSignal": "SIGTERM",
            "StopGracePeriod": 5,
            "Mounts": [
                {"Type": "bind", "Source": "/a", "Target": "/b", "BindOptions": {}},
                {"Type": "volume", "Source": "vol", "Target": "/c", "VolumeOptions": {}},
                {"Type": "tmpfs", "Target": "/d", "TmpfsOptions": {"SizeBytes": 1, "Mode": 511}},
            ],
            "Healthcheck": {"Test": ["CMD", "x"], "Interval": 10**9, "Retries": 3},
            "Hosts": ["1.2.3.4 name"],
            "DNSConfig": {"Nameservers": ["1.1.1.1"], "Search": ["x"], "Options": ["ndots:2"]},
            "Secrets": [
                {
                    "SecretID": "hush-id",
                    "SecretName": "hush",
                    "File": {"Name": "f", "UID": "0", "Mode": 292},
                }
            ],
            "Configs": [
                {
                    "ConfigID": "conf-id",
                    "ConfigName": "conf",
                    "File": {"Name": "/f", "GID": "0", "Mode": 292},
                }
            ],
            "Sysctls": {"a.b": "1"},
            "CapabilityAdd": ["CAP_X"],
            "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}],
            "OomScoreAdj": 5,
            "Init": True,
        },
        "Resources": {
            "Limits": {"NanoCPUs": 10**9, "MemoryBytes": 10**8, "Pids": 5},
            "Reservations": {"NanoCPUs": 10**8, "MemoryBytes": 10**7},
        },
        "RestartPolicy": {"Condition": "any", "Delay": 1, "MaxAttempts": 2, "Window": 3},
        "Placement": {
            "Constraints": ["node.role==worker"],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}],
            "MaxReplicas": 2,
            "Platforms": [{"Architecture": "amd64", "OS": "linux"}],
        },
        "Networks": [{"Target": "front", "Aliases": ["x"]}],
        "LogDriver": {"Name": "json-file", "Options": {"a": "b"}},
        "ForceUpdate": 1,
    },
    "Mode": {"Replicated": {"Replicas": 2}},
    "UpdateConfig": {"Parallelism": 1, "Delay": 1, "MaxFailureRatio": 0.5, "Order": "stop-first"},
    "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080, "Protocol": "tcp"}]},
}

NETWORK: Json = {
    "Name": "back",
    "Driver": "overlay",
    "Attachable": True,
    "IPAM": {
        "Driver": "default",
        "Config": [{"Subnet": "10.77.0.0/24", "IPRange": "10.77.0.0/25", "Gateway": "10.77.0.1"}],
    },
    "Options": {"encrypted": ""},
    "Labels": {"a": "b"},
}

CLUSTER: Json = {
    "Name": "default",
    "Labels": {"swarmlet.failure.down-after": "5", "swarmlet.allow-privileged": "true"},
    "Orchestration": {"TaskHistoryRetentionLimit": 3},
    "Raft": {"SnapshotInterval": 1, "KeepOldSnapshots": 1, "ElectionTick": 3},
    "Dispatcher": {"HeartbeatPeriod": 10**9},
    "CAConfig": {"NodeCertExpiry": 10**16, "ExternalCAs": []},
    "EncryptionConfig": {"AutoLockManagers": False},
    "TaskDefaults": {"LogDriver": {"Name": "json-file"}},
}

FILE: Json = {"Name": "new", "Data": "eA==", "Labels": {"a": "b"}, "Templating": {"Name": "golang"}}

CONTAINER: Json = {
    "Image": "busybox:1",
    "Hostname": "h",
    "Labels": {"a": "b"},
    "HostConfig": {"NetworkMode": "front", "Dns": ["1.1.1.1"], "PortBindings": {"80/tcp": [{}]}},
    "NetworkingConfig": {"EndpointsConfig": {"front": {"Aliases": ["x"], "IPAMConfig": {}}}},
}

# A valid body for each route that takes one, by method and pattern.
BODIES: dict[str, Json] = {
    "POST /swarm/init": {
        "ListenAddr": "0.0.0.0",
        "DefaultAddrPool": ["10.0.0.0/8"],
        "Spec": CLUSTER,
    },
    "POST /swarm/join": {"RemoteAddrs": ["10.0.0.1"], "JoinToken": "x", "Availability": "drain"},
    "POST /swarm/update": CLUSTER,
    "POST /nodes/{id}/update": {"Role": "worker", "Availability": "drain", "Labels": {"a": "b"}},
    "POST /services/create": {**SERVICE, "Name": "other", "EndpointSpec": {}},
    "POST /services/{id}/update": SERVICE,
    "POST /secrets/create": FILE,
    "POST /secrets/{id}/update": FILE,
    "POST /configs/create": FILE,
    "POST /configs/{id}/update": FILE,
    "POST /containers/create": CONTAINER,
    "POST /networks/create": NETWORK,
    "POST /networks/{id}/connect": {"Container": "c", "EndpointConfig": {"Aliases": ["x"]}},
    "POST /networks/{id}/disconnect": {"Container": "c", "Force": True},
    "POST /swarmlet/restore": {"State": "eA==", "AdvertiseAddr": "10.0.0.1", "Force": False},
    "POST /swarmlet/clients/create": {"Name": "ci", "SigningRequest": REQUEST, "Life": 10**12},
}

TEXTS = st.one_of(
    st.text(max_size=8),
    st.sampled_from(
        [
            *(
                "",
                "\0",
                "a\0b",
                "\ud800",
                "\udfff\ud800",
                "{{",
                "{{.}}",
                "{{index .Env 1}}",
                "../..",
                "-",
            ),
            *(
                "a" * 5000,
                "é",
                "\u202e",
                "\r\nX: y",
                "1e999",
                "0",
                "-1",
                "true",
                "10.0.0.0/33",
                "::1",
            ),
        ]
    ),
)

NUMBERS = st.sampled_from(
    [
        0,
        -1,
        1,
        2**31,
        2**53 + 1,
        2**63 - 1,
        2**63,
        -(2**63),
        2**64,
        10**40,
        0.5,
        -0.0,
        1e308,
        1e-320,
    ]
)

DEEP = st.integers(20, 400).map(lambda depth: json.loads("[" * depth + "]" * depth))

# Values that are invalid, or valid only for another field.
VALUES: st.SearchStrategy[Json] = st.one_of(
    TEXTS,
    NUMBERS,
    DEEP,
    st.none(),
    st.booleans(),
    st.lists(TEXTS, max_size=3),
    st.dictionaries(TEXTS, st.one_of(TEXTS, NUMBERS), max_size=3),
)


class Change(NamedTuple):
    """One mutation of a body; ``steps`` select a position in it, whatever its shape."""

    steps: list[int]
    value: Json
    how: str


CHANGES = st.lists(
    st.builds(
        Change,
        st.lists(st.integers(0, 40), min_size=1, max_size=7),
        VALUES,
        st.sampled_from(["put", "put", "put", "drop", "add", "twice"]),
    ),
    max_size=3,
)


def apply(body: Json, change: Change) -> Json:
    """Follow the steps as deep as the body allows, and mutate it there."""
    place, keys = body, list[Json]()
    for step in change.steps:
        keys = list(place) if isinstance(place, dict) else list(range(len(place)))
        if not keys:
            break
        key = keys[step % len(keys)]
        if step == change.steps[-1] or not isinstance(place[key], dict | list):
            return _mutate(place, key, change)
        place = place[key]
    return None


def _mutate(place: Json, key: Json, change: Change) -> None:
    if change.how == "drop":
        del place[key]
    elif change.how == "add" and isinstance(place, dict):
        place[change.value if isinstance(change.value, str) else "X"] = change.value
    elif change.how == "twice" and isinstance(place, list):
        place.append(copy.deepcopy(place[key]))
    else:
        place[key] = change.value


QUERIES = st.dictionaries(
    st.sampled_from(
        [
            *("filters", "force", "version", "rollback", "registryAuthFrom", "status", "scope"),
            *("insertDefaults", "verbose", "since", "until", "tail", "stdout", "stderr", "details"),
            *("timestamps", "rotateWorkerToken", "rotateManagerToken", "name", "fix", "node"),
        ]
    ),
    st.one_of(
        st.text(max_size=8),
        st.sampled_from(
            ["1", "previous", "spec", "all", '{"name":["a"]}', '{"id":{"x":true}}', "{"]
        ),
        st.sampled_from(
            ["9" * 30, "-1", "1.5", "2026-01-01T00:00:00Z", "10m", "\0", '{"label":[1]}']
        ),
    ),
    max_size=4,
)

IDENTS = st.one_of(
    st.sampled_from(["web", "front", "hush", "conf", "w1", "c"] * 3),
    st.text(min_size=1, max_size=5),
    st.sampled_from(["\0", "a/b", "..", "x" * 4000]),
)


async def prepare(rig: Rig) -> None:
    """Create one object of each kind."""
    backend = rig.backend
    cluster = backend.store.cluster
    assert cluster is not None
    allowing = replace(cluster.spec, labels={"swarmlet.allow-privileged": "true"})
    real = replace(cluster, root_ca=ROOT, spec=allowing)
    backend.apply(
        PutCluster(cluster=real, expect=cluster.version),
        PutSecret(secret=Secret(id="hush-id", spec=SecretSpec(name="hush"), data=b"x"), expect=0),
        PutConfig(config=Config(id="conf-id", spec=ConfigSpec(name="conf"), data=b"x"), expect=0),
    )
    backend.add_node("w1")
    backend.add_network("front", attachable=True)
    reply = await ask(rig.api, "POST", "/services/create", SERVICE)
    assert reply.status == 201, reply.body


def version_of(rig: Rig, ident: str) -> int:
    store = rig.backend.store
    stored = (
        store.service_by_name(ident)
        or store.secrets.by_name(ident)
        or store.configs.by_name(ident)
        or next((node for node in store.nodes() if node.hostname == ident), None)
        or store.cluster
    )
    return stored.version if stored else 0


# The routes that list all stored objects.
LISTS = (
    "services",
    "nodes",
    "tasks",
    "networks",
    "secrets",
    "configs",
    "swarm",
    "swarmlet/clients",
)


class RouteCall(NamedTuple):
    """A call of a route."""

    route: Route
    ident: str
    query: dict[str, str]
    changes: list[Change]

    @property
    def body(self) -> bytes:
        """The route's valid body with the mutations applied; empty if the route takes none."""
        name = f"{self.route.method} /{'/'.join(self.route.pattern)}"
        body = copy.deepcopy(BODIES.get(name))
        if body is None:
            return b""
        for change in self.changes:
            apply(body, change)
        return json.dumps(body).encode()


# The board streams until its client disconnects, so it is left out.
FINITE = [route for route in CORE_ROUTES + FEATURE_ROUTES if route.pattern != ("swarmlet", "board")]

# POST routes are drawn more often.
CALLS = st.builds(
    RouteCall, st.sampled_from([*FINITE, *(r for r in FINITE if r.method == "POST")] * 2),
    IDENTS, QUERIES, CHANGES,
)  # fmt: skip


async def visit(rig: Rig, call: RouteCall) -> None:
    pattern = call.route.pattern
    path = "/".join(quote(call.ident, safe="") if part == "{id}" else part for part in pattern)
    words = {"version": str(version_of(rig, call.ident)), **call.query}
    text = "&".join(f"{key}={quote(value, safe='')}" for key, value in words.items())
    reply = await ask(rig.api, call.route.method, f"/{path}?{text}", call.body or None)
    if reply.status == 500:
        assert "out of sequence" in reply.message


@given(st.lists(CALLS, min_size=1, max_size=8))
def test_no_fuzzed_request_crashes_a_route(inline_threads, calls):
    """Whatever is accepted can be stored and listed."""

    async def main() -> None:
        with trio.fail_after(4000):
            async with trio.open_nursery() as nursery:
                rig = Rig(nursery)
                await prepare(rig)
                for call in calls:
                    await visit(rig, call)
                for path in LISTS:
                    shown = await ask(rig.api, "GET", f"/{path}")
                    assert shown.status in {200, 503}, shown.body
                    msgspec.json.decode(shown.body)
        assert rig.api.http.statistics.failures == 0

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
