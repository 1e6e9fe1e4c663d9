"""Our JSON against recordings of a real Swarm."""

import base64
from collections.abc import Iterator

import msgspec
import pytest
from swarmlet.api.backend import LocalState, ManagerHealth
from swarmlet.api.core import bodies, network_shapes, shapes
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.api.docker.networks import ApiNetwork
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.api.docker.services import ServiceObject
from swarmlet.model.api.docker.system import SwarmObject
from swarmlet.model.api.docker.tasks import TaskObject
from swarmlet.model.forwarding import Attachment
from swarmlet.model.json_types import Json
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.model.objects import (
    Cluster,
    Config,
    ContainerStatus,
    JobStatus,
    JoinTokens,
    Network,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    Plugin,
    RootCa,
    Secret,
    Service,
    Task,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.specs import (
    ClusterSpec,
    ConfigSpec,
    NodeSpec,
    Platform,
    Resources,
    Role,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import Store

from tests.fakes.wire import wire
from tests.golden.swarm import NAMES, conversation


def recorded(kind: str) -> Iterator[Json]:
    """Every recorded object of ``services``, ``tasks``, ``nodes``, ``swarm`` or ``info``."""
    for name in NAMES:
        for call in conversation(name):
            segments = call.path.partition("?")[0].split("/")
            if call.method != "GET" or call.status != 200 or kind not in segments[2:3]:
                continue
            if len(segments) <= 4 and segments[-1] != "unlockkey":
                answer = call.response
                yield from answer if isinstance(answer, list) else [answer]


def recorded_with(kind: str, *keys: str) -> Json:
    """The first recorded object of a kind that has all these keys."""
    return next(o for o in recorded(kind) if all(k in o for k in keys))


def form(value: Json) -> Json:
    """Keys and types, recursively; a list has the form of its first item."""
    value = wire(value)
    if isinstance(value, dict):
        return {key: form(inner) for key, inner in sorted(value.items())}
    if isinstance(value, list):
        return [form(item) for item in value[:1]]
    return type(value).__name__


def distinct(objects: Iterator[Json]) -> list[Json]:
    return [msgspec.json.decode(o) for o in sorted({msgspec.json.encode(o) for o in objects})]


def test_every_recorded_service_spec_survives_a_round_trip_unchanged():
    specs = [s[key] for s in recorded("services") for key in ("Spec", "PreviousSpec") if key in s]
    checked = 0
    for spec in distinct(iter(specs)):
        decoded = shapes.strip_client_defaults(
            bodies.decode_body(msgspec.json.encode(spec), ServiceSpec)
        )
        assert wire(shapes.service_spec_to_json(decoded)) == spec
        checked += 1
    assert checked > 10


def test_every_recorded_task_spec_survives_a_round_trip_unchanged():
    for spec in distinct(task["Spec"] for task in recorded("tasks")):
        decoded = bodies.decode_body(msgspec.json.encode(spec), TaskSpec)
        task = wire(shapes.api_task(a_task(spec=decoded), Store()))
        assert wire(task["Spec"]) == spec


def a_task(*, spec: TaskSpec, **fields: Json) -> Task:
    status = TaskStatus(
        state=TaskState.RUNNING,
        at=Instant(1_763_816_583_251_402_312),
        message="started",
        container=ContainerStatus(container_id="c" * 64, pid=9, exit_code=0),
    )
    return Task(
        id="t",
        created_at=Instant(1),
        updated_at=Instant(2),
        service_id="s",
        service_name="web",
        spec=spec,
        status=status,
        **fields,
    )


def test_every_recorded_secret_and_config_survives_a_round_trip_unchanged():
    checked = 0
    for body in distinct(recorded("secrets")):
        spec = bodies.decode_body(msgspec.json.encode(body["Spec"]), SecretSpec)
        shaped = wire(shapes.api_file(Secret(id=body["ID"], spec=spec, data=b"hidden")))
        assert (shaped["Spec"], form(shaped)) == (body["Spec"], form(body))
        checked += 1
    for body in distinct(recorded("configs")):
        spec_of_config = bodies.decode_body(msgspec.json.encode(body["Spec"]), ConfigSpec)
        data = base64.b64decode(body["Spec"]["Data"])
        shaped = wire(shapes.api_file(Config(id=body["ID"], spec=spec_of_config, data=data)))
        assert (shaped["Spec"], form(shaped)) == (body["Spec"], form(body))
        checked += 1
    assert checked > 2


#: Docker's option with a network's VXLAN ID, which swarmlet does not show.
VXLAN = "com.docker.network.driver.overlay.vxlanid_list"


def a_network() -> Network:
    """The network ``ov`` of the recordings, as swarmlet stores it."""
    body = recorded_with("networks", "IPAM")
    assert body["Name"] == "ov"
    spec = NetworkSpec(
        name="ov",
        labels={"a": "b"},
        options={"encrypted": ""},
        attachable=True,
        ipam=Ipam(config=(IpamConfig(subnet="10.80.0.0/24"),)),
    )
    return Network(
        id="n1",
        created_at=Instant(1_763_816_583_251_402_312),
        updated_at=Instant(1_763_816_583_251_402_312),
        spec=spec,
        subnet="10.80.0.0/24",
        gateway="10.80.0.1",
        pool="10.80.0.0/24",
    )


def with_network() -> Store:
    store = Store()
    store.put_network(a_network())
    return store


def test_a_network_has_the_recorded_form():
    for real in (n for n in recorded("networks") if n["Name"] == "ov"):
        shaped = wire(network_shapes.api_network(a_network()))
        del real["Options"][VXLAN]
        real["Containers"] = None  # one recording is of a node with a task in it
        real.pop("Peers", None)
        assert wire(shaped | {"Id": "", "Created": ""}) == real | {"Id": "", "Created": ""}


def test_a_task_has_the_recorded_form():
    real = next(
        task
        for task in recorded("tasks")
        if "NetworksAttachments" in task and "ContainerStatus" in task["Status"]
    )
    spec = bodies.decode_body(msgspec.json.encode(real["Spec"]), TaskSpec)
    del real["NetworksAttachments"][0]["Network"]["DriverState"]["Options"][VXLAN]
    task = a_task(spec=spec, slot=1, node_id="n", attachments=(Attachment("n1", "10.80.0.8"),))
    assert form(shapes.api_task(task, with_network())) == form(real)


def test_a_service_under_update_has_the_recorded_form():
    real = recorded_with("services", "UpdateStatus", "PreviousSpec")
    spec, previous = (
        bodies.decode_body(msgspec.json.encode(real[key]), ServiceSpec)
        for key in ("Spec", "PreviousSpec")
    )
    service = Service(
        id="s",
        spec=shapes.strip_client_defaults(spec),
        previous_spec=shapes.strip_client_defaults(previous),
        attachments=(Attachment("n1", "10.80.0.6"),),
        update_status=UpdateStatus(
            state=UpdateState.UPDATING, started_at=Instant(1), message="update in progress"
        ),
    )
    assert form(shapes.api_service(service, with_network())) == form(real)
    assert (
        wire(shapes.api_service(service, Store()))["UpdateStatus"].keys()
        == real["UpdateStatus"].keys()
    )


def test_a_job_and_its_tasks_have_the_recorded_form():
    """In the API a job's first task has slot 0, which the JSON omits."""
    service, task = (
        recorded_with("services", "JobStatus"),
        recorded_with("tasks", "JobIteration", "Slot", "NodeID"),
    )
    job = Service(
        id="j",
        spec=shapes.strip_client_defaults(
            bodies.decode_body(msgspec.json.encode(service["Spec"]), ServiceSpec)
        ),
        job_status=JobStatus(began_at=Instant(1)),
    )
    shown = wire(shapes.api_service(job, Store()))
    service["Endpoint"] = shown["Endpoint"]  # recorded before it had one
    assert form(shown) == form(service)
    assert shown["JobStatus"]["JobIteration"] == {}
    spec = bodies.decode_body(msgspec.json.encode(task["Spec"]), TaskSpec)
    second, first = (
        wire(
            wire(
                shapes.api_task(a_task(spec=spec, slot=slot, node_id="n", job_iteration=0), Store())
            )
        )
        for slot in (2, 1)
    )
    assert {key: type(value).__name__ for key, value in second.items()} == {
        key: type(value).__name__ for key, value in task.items()
    }
    assert (second["Slot"], second["DesiredState"]) == (1, "complete")
    assert second["JobIteration"] == task["JobIteration"] == {}
    assert "Slot" not in first


def test_update_status_has_the_recorded_form_and_message_in_every_state():
    seen = set()
    for real in (s["UpdateStatus"] for s in recorded("services") if "UpdateStatus" in s):
        ended = Instant(2 if "CompletedAt" in real else 0)
        status = UpdateStatus(
            state=UpdateState(real["State"]),
            started_at=Instant(1),
            completed_at=ended,
            message=real["Message"],
        )
        service = Service(id="s", spec=ServiceSpec(), update_status=status)
        shown = wire(shapes.api_service(service, Store()))
        assert form(shown["UpdateStatus"]) == form(real)
        assert bool(ended) == (not status.state.in_progress)
        seen.add((real["State"], real["Message"]))
    assert seen == {
        ("updating", "update in progress"),
        ("completed", "update completed"),
        ("rollback_started", "manually requested rollback"),
        ("rollback_completed", "rollback completed"),
    }


def test_service_inspect_with_insert_defaults_adds_the_same_defaults_as_docker():
    calls = conversation("21-service-inspect-pretty")
    real = next(c.response["Spec"] for c in calls if "insertDefaults=true" in c.path)
    given = wire(real)
    del given["UpdateConfig"], given["RollbackConfig"]
    del given["TaskTemplate"]["RestartPolicy"]
    del given["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"]
    spec = shapes.strip_client_defaults(bodies.decode_body(msgspec.json.encode(given), ServiceSpec))
    assert wire(shapes.service_spec_to_json(spec, with_defaults=True)) == real


def a_cluster(real: Json) -> Cluster:
    return Cluster(
        id="c",
        created_at=Instant(1),
        updated_at=Instant(2),
        spec=bodies.decode_body(msgspec.json.encode(real["Spec"]), ClusterSpec),
        root_ca=RootCa(cert=real["TLSInfo"]["TrustRoot"], key=""),
        tokens=JoinTokens(worker="w", manager="m"),
    )


def test_the_swarm_has_the_recorded_form_and_settings():
    real = recorded_with("swarm", "JoinTokens")
    shown = wire(shapes.api_swarm(a_cluster(real)))
    assert form(shown) == form(real)
    assert shown["Spec"] == real["Spec"]
    assert shown["TLSInfo"] == real["TLSInfo"]


def test_a_manager_has_the_recorded_form():
    real = recorded_with("nodes", "ManagerStatus")
    about = real["Description"]
    node = Node(
        id="n",
        created_at=Instant(1),
        updated_at=Instant(2),
        spec=msgspec.convert(real["Spec"], NodeSpec),
        role=Role.MANAGER,
        description=NodeDescription(
            hostname="h",
            platform=msgspec.convert(about["Platform"], Platform),
            resources=msgspec.convert(about["Resources"], Resources),
            engine_version="20.10.24",
            plugins=(Plugin("Log", "local"),),
        ),
        status=NodeStatus(state=NodeState.READY, addr="10.66.0.2"),
        manager_addr="10.66.0.2:2377",
    )
    cluster = a_cluster(recorded_with("swarm", "JoinTokens"))
    health = {"n": ManagerHealth(leader=True, reachable=True)}
    assert form(shapes.api_node(node, cluster, health)) == form(real)
    follower = wire(
        shapes.api_node(node, cluster, {"n": ManagerHealth(leader=False, reachable=False)})
    )
    assert follower["ManagerStatus"] == {
        "Reachability": "unreachable",
        "Addr": "10.66.0.2:2377",
    }


def test_the_swarm_section_of_info_has_the_recorded_form():
    real = next(i["Swarm"] for i in recorded("info") if i["Swarm"]["ControlAvailable"])
    cluster = a_cluster(recorded_with("swarm", "JoinTokens"))
    store = Store()
    store.put_cluster(cluster)
    local = LocalState(
        state="active", node_id="n", node_addr="a", role=Role.MANAGER, managers=(("n", "a:1"),)
    )
    assert form(shapes.api_swarm_info(local, store)) == form(real)
    away = next(i["Swarm"] for i in recorded("info") if not i["Swarm"]["ControlAvailable"])
    assert wire(shapes.api_swarm_info(LocalState(state="inactive"), None)) == away


@pytest.mark.parametrize(
    ("at", "text"),
    [
        (0, "0001-01-01T00:00:00Z"),
        (1_763_814_522_422_455_520, "2025-11-22T12:28:42.42245552Z"),
        (1_763_814_522_000_000_000, "2025-11-22T12:28:42Z"),
        (1_763_814_522_000_000_001, "2025-11-22T12:28:42.000000001Z"),
    ],
)
def test_times_are_written_as_go_writes_them(at, text):
    assert shapes.rfc3339(Instant(at)) == text


@pytest.mark.parametrize(
    ("path", "declared"),
    [
        ("services", ServiceObject[Json]),
        ("tasks", TaskObject[Json]),
        ("swarm", SwarmObject[Json]),
        ("nodes", ApiNode),
        ("secrets", ApiFile),
        ("configs", ApiFile),
        ("networks", ApiNetwork),
    ],
)
def test_the_declared_objects_keep_every_field_that_a_real_swarm_sends(path, declared):
    answers = list(recorded(path))
    assert answers
    for answer in answers:
        assert wire(decode(answer, declared)) == answer
