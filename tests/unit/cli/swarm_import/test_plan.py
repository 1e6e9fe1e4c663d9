"""The plan of an import: which data counts, where it goes, and what is refused."""

import pytest
from swarmlet.cli.swarm_import.core.facts import (
    ClusterState,
    DataPlace,
    DataTransfer,
    ImportChoices,
    ImportRecord,
    ImportSurvey,
    MachineFacts,
)
from swarmlet.cli.swarm_import.core.plan import ImportPlan
from swarmlet.cli.swarm_import.core.swarm import (
    ImportTask,
    SwarmService,
    SwarmState,
    constraints_of,
)
from swarmlet.cli.swarm_import.restart import slot_nodes
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService

from tests.fakes.import_sources import api_node

DATA = {"Name": "data", "Driver": "local", "kind": "data", "size": 100, "free": 1000}
EMPTY = DATA | {"kind": "empty", "size": 0}
NFS = DATA | {"kind": "shared", "Options": {"type": "nfs", "device": ":/data"}}
DISK = NFS | {"Options": {"type": "ext4", "device": "/dev/sdb"}}
BIND = {"Type": "bind", "Source": "/srv/db", "Target": "/db"}


def service(*on, source="data", mount=None, mode=None, constraints=(), history=()):
    mount = mount or {"Type": "volume", "Source": source, "Target": "/data"}
    template = {
        "ContainerSpec": {"Image": "app", "Mounts": [mount]},
        "Placement": {"Constraints": list(constraints)},
    }
    mode = mode or {"Replicated": {"Replicas": len(on) or 1}}
    spec = {"Name": "db", "Labels": {}, "Mode": mode, "TaskTemplate": template}
    return SwarmService("s1", spec, tuple(enumerate(on, 1)), frozenset({*on, *history}))


def has(**volumes):
    return MachineFacts(volumes=volumes)


def plan(db, old=None, new=None, *, down=(), swarm=None, cluster=None, record=None, **choices):
    """Plan for a Swarm of the nodes a and b, and by default a cluster of x and y."""
    old = {name: MachineFacts() for name in "ab" if name not in down} | (old or {})
    new = new or {"x": MachineFacts(), "y": MachineFacts()}
    nodes = {name: api_node(name, "down" if name in down else "ready") for name in "ab"}
    survey = ImportSurvey(
        SwarmState({"Spec": {}}, "a", nodes, (db,))._replace(**swarm or {}),
        ClusterState({name: api_node(name) for name in new})._replace(**cluster or {}),
        record or ImportRecord(),
        ImportChoices(**choices),
        old,
        new,
        unreached=dict.fromkeys(down, "it is down"),
        pullable=frozenset({"app"}),
    )
    return ImportPlan(survey)


def moves(result):
    assert not refusals(result)
    return [
        (t.source.node_id, t.target.node_id, t.target.name, t.pins) for t in result.data.transfers
    ]


def refusals(result):
    return " | ".join(finding.text for finding in result.findings if finding.level == "refused")


BOTH = {"a": has(data=DATA), "b": has(data=DATA)}


@pytest.mark.parametrize(
    ("db", "old", "choices", "expected"),
    [
        (service("b"), BOTH, {}, [("b", "y", "data", True)]),
        (service(), BOTH | {"a": has(data=EMPTY)}, {}, [("b", "y", "data", True)]),
        (service(), BOTH, {"volumes": {"data": "a"}}, [("a", "x", "data", True)]),
        (service("b"), BOTH, {"volumes": {"data": "none"}}, []),
        (service("b"), BOTH, {"nodes": {"b": "x"}}, [("b", "x", "data", True)]),
        (service("a", "b"), BOTH, {}, [("a", "x", "data", False), ("b", "y", "data", False)]),
        (
            service("b", source="d{{.Task.Slot}}"),
            {"a": has(d1=DATA, d2=DATA), "b": has(d1=DATA)},
            {},
            [("b", "y", "d1", True), ("a", "x", "d2", True)],
        ),
        (
            service("a", source="d{{.Node.Hostname}}", mode={"Global": {}}),
            {"a": has(da=DATA), "b": has(db=DATA)},
            {},
            [("a", "x", "dx", False), ("b", "y", "dy", False)],
        ),
    ],
)
def test_data_is_copied_from_the_chosen_swarm_node_to_its_target_node(db, old, choices, expected):
    assert moves(plan(db, old, **choices)) == expected


WRITER = {"Names": ["/cron"], "Mounts": [{"Name": "data", "RW": True}]}
ON_A = {"a": has(data=DATA)}
PATH_ON_A = {"a": MachineFacts(paths={"/srv/db": DATA})}


@pytest.mark.parametrize(
    ("db", "how", "reason"),
    [
        (service(), {"old": BOTH}, "no task runs, and a, b have data"),
        (service("a", history="b"), {"old": ON_A, "down": "b"}, "may be on b"),
        (service(), {"down": "b"}, "may be on b"),
        (service("a"), {"old": ON_A, "volumes": {"data": "b"}}, "no data of it was found"),
        (service("a"), {"old": ON_A, "volumes": {"dta": "a"}}, "no service mounts this"),
        (service("a"), {"old": ON_A, "nodes": {"a": "z"}}, "name one node"),
        (service("a"), {"old": ON_A, "new": {"x": has(data=DATA)}}, "x has other data"),
        (service("a"), {"old": ON_A, "new": {"x": MachineFacts(free=99)}}, "it needs 100B"),
        (service("a", "b"), {"old": BOTH, "new": {"x": has()}}, "would get the data of a, b"),
        (
            service("a"),
            {"old": {"a": MachineFacts({"data": DATA}, containers=(WRITER,))}},
            "the container cron writes to it",
        ),
        (
            service("a"),
            {"old": ON_A, "cluster": {"volume_users": {"data": {"other"}}}},
            "other in the cluster uses",
        ),
        (
            service("a"),
            {"cluster": {"services": {"db": decode({"Spec": {}}, ApiService)}}},
            "one of this name",
        ),
        (service("a", constraints=["node.id!=x"]), {"old": ON_A}, "its constraints exclude node x"),
        (service("a", source="d{{.Service.ID}}"), {}, "the service's new ID"),
        (service("a", source="d{{.Task.Slot}}")._replace(places=((3, "a"),)), {}, "have gaps"),
        (service("a"), {"old": {"a": has(data=NFS | {"Driver": "rex"})}}, "install the plugin"),
        (service("a", mount=BIND), {"old": PATH_ON_A, "new": {"x": PATH_ON_A["a"]}}, "has other"),
        (service("a"), {"old": {"a": has(data=DISK)}}, "the disk /dev/sdb is not copied"),
        (service("a", mount=BIND, mode={"Global": {}}), {"old": PATH_ON_A}, "y lacks its path"),
        (service("a", mount=BIND), {"old": PATH_ON_A, "volumes": {"/srv/db": "none"}}, "x lacks"),
        (service("a"), {"record": ImportRecord(started={"db": ()})}, "runs in the Swarm again"),
        (
            service(mode={"ReplicatedJob": {}}),
            {
                "swarm": {
                    "tasks": [
                        decode({"ServiceID": "s1", "Status": {"State": "running"}}, ImportTask)
                    ]
                }
            },
            "the job has not ended",
        ),
        (
            service(),
            {"swarm": {"cluster": {"Spec": {"EncryptionConfig": {"AutoLockManagers": True}}}}},
            "update --autolock",
        ),
    ],
)
def test_an_import_that_would_guess_or_lose_data_is_refused(db, how, reason):
    assert reason in refusals(plan(db, **how))


def test_data_on_the_same_machine_is_pinned_without_a_copy():
    new = {"x": has(), "y": MachineFacts({"data": DATA}, swarm_node_id="a")}
    result = plan(service("a"), ON_A, new)
    assert moves(result) == [("a", "y", "data", True)]
    assert not result.data.transfers[0].copies


def test_a_second_run_may_overwrite_the_data_that_the_first_one_copied():
    record = ImportRecord(nodes={"a": "y"}, places={DataPlace("y", "data")})
    result = plan(service("a"), ON_A, {"x": has(), "y": has(data=DATA)}, record=record)
    assert moves(result) == [("a", "y", "data", True)]


def test_data_of_a_started_service_is_never_copied_again():
    record = ImportRecord(started={"db": ()}, places={DataPlace("x", "data")})
    assert moves(plan(service("a")._replace(is_stopped=True), ON_A, record=record)) == []


def test_a_bind_mount_is_copied_and_its_tasks_start_on_the_target_node():
    result = plan(service("a", mount=BIND), PATH_ON_A)
    assert moves(result) == [("a", "x", "/srv/db", False)]
    assert result.data.start_nodes == {"db": ("x",)}


@pytest.mark.parametrize(
    ("on", "condition", "is_reported"),
    [("", "none", True), ("", "on-failure", True), ("", "any", False), ("a", "on-failure", False)],
)
def test_ended_task_that_would_run_again_is_reported(on, condition, is_reported):
    db = service(*on)
    db.spec["TaskTemplate"]["RestartPolicy"] = {"Condition": condition}
    result = plan(
        db,
        swarm={"tasks": [decode({"ServiceID": "s1", "Status": {"State": "complete"}}, ImportTask)]},
    )
    assert any("runs again" in finding.text for finding in result.findings) == is_reported


def differences(result):
    return [f"{f.subject}: {f.text}" for f in result.findings if f.level == "differs"]


@pytest.mark.parametrize("path", ["/var/run/app", "/var/lib/docker/app", "/var/log", "/lib/app"])
def test_a_system_path_is_reported_not_copied_and_must_exist_in_the_cluster(path):
    db, holder = service("a", mount=BIND | {"Source": path}), MachineFacts(paths={path: DATA})
    assert f"node x lacks its path {path}" in refusals(plan(db, {"a": holder}))
    result = plan(db, {"a": holder}, {"x": has(), "y": holder})
    assert moves(result) == []
    assert differences(result) == [f"path {path}: it is the system's, and is not copied"]


def test_folder_of_a_volume_is_copied_like_another_path():
    path = "/var/lib/docker/volumes/old/_data"
    db, old = service("a", mount=BIND | {"Source": path}), {"a": MachineFacts(paths={path: DATA})}
    assert moves(plan(db, old)) == [("a", "x", path, False)]


@pytest.mark.parametrize(
    "mount",
    [BIND | {"Source": "/var/run/docker.sock"}, BIND | {"BindOptions": {"CreateMountpoint": True}}],
)
def test_the_docker_socket_and_auto_created_mount_points_need_not_exist(mount):
    assert not refusals(plan(service("a", mount=mount)))


TASK = {"Labels": {"com.docker.swarm.service.id": "s1"}, "SizeRw": 1 << 20}


@pytest.mark.parametrize(
    ("db", "how", "text"),
    [
        (service("a"), {"old": {"a": has(data=NFS)}}, "nodes must reach :/data"),
        (service("a"), {"old": {"a": has(data=DISK)}, "volumes": {"data": "none"}}, "/dev/sdb"),
        (service("a"), {"old": {"a": MachineFacts(containers=(TASK,))}}, "outside its volumes"),
        (service(mount=BIND), {"old": PATH_ON_A, "new": {"x": PATH_ON_A["a"]}}, "a is not copied"),
        (service("a", mode={"Replicated": {"Replicas": 2}}), {}, "only 1 of its 2 tasks"),
    ],
)
def test_data_and_tasks_that_are_not_imported_are_reported(db, how, text):
    result = plan(db, **how)
    assert not refusals(result)
    assert text in " | ".join(differences(result))


def test_shared_volume_is_defined_on_every_node_without_a_copy():
    result = plan(service("a"), {"a": has(data=NFS)})
    assert moves(result) == []
    options = {place.node_id: body["DriverOpts"] for place, body in result.data.definitions.items()}
    assert options == {"x": NFS["Options"], "y": NFS["Options"]}


def test_constraints_keep_their_text_and_select_the_target_node():
    db = service("b", constraints=["node.hostname==b", "node.id==b"])
    result = plan(db)
    assert result.spec_of(db, {}) == db.spec
    assert [result.nodes.admits(new, constraints_of(db.spec)) for new in "xy"] == [False, True]


def test_constraint_is_rewritten_if_another_node_has_its_host_name():
    db = service("b", constraints=["node.hostname==b"])
    result = plan(db, new={"b": has(), "y": has()}, nodes={"b": "y"})
    assert constraints_of(result.spec_of(db, {})) == ["node.hostname == y"]


def test_labels_of_a_node_that_is_gone_are_left_out():
    nodes = {"a": api_node("a", zone="1"), "b": api_node("b", "down", zone="2")}
    result = plan(service("a"), ON_A, {"x": has()}, down="b", swarm={"nodes": nodes})
    assert not refusals(result)
    assert result.nodes.labels["x"]["zone"] == "1"


def test_the_original_spec_and_nodes_of_a_stopped_service_can_be_recovered():
    db = service("a", "b", constraints=["node.role==worker"])
    db.spec["UpdateConfig"] = {"Order": "start-first"}
    parsed = SwarmService.parse({"ID": "s1", "Spec": db.stopped_spec()}, [])
    assert (parsed.spec, parsed.places, parsed.is_stopped) == (db.spec, db.places, True)


@pytest.mark.parametrize("done", [set(), {"db"}])
def test_a_half_imported_service_cannot_be_skipped(done):
    db = service("a")._replace(is_stopped=True)
    result = plan(db, record=ImportRecord(started={"db": ()}, done=done), skipped=frozenset({"db"}))
    assert ("already left the Swarm" in refusals(result)) != bool(done)


@pytest.mark.parametrize("free", [99, 100])
def test_a_disk_without_room_for_an_undo_is_reported(free):
    result = plan(service("a"), {"a": has(data=DATA | {"free": free})})
    assert any("over half full" in finding.text for finding in result.findings) == (free < 100)


@pytest.mark.parametrize(
    ("ran_on", "taken_from", "old_data", "expected"),
    [
        ({}, "a", False, "a"),
        ({1: "b"}, "a", False, "a"),
        ({1: "b"}, "a", True, "b"),
        ({1: "a", 2: "b", 3: "b"}, "abb", False, "abb"),
        ({1: "b", 3: "a"}, "bba", False, "bba"),
        ({}, "aba", False, "aba"),
        ({1: "a", 2: "a", 3: "b"}, "bab", False, "bab"),
        ({1: "a", 3: "b"}, "bbb", True, "abb"),
    ],
)
def test_an_undo_puts_a_slot_on_the_node_its_data_came_from_or_with_old_data_where_it_ran(
    ran_on, taken_from, old_data, expected
):
    source = "d1" if len(taken_from) == 1 else "d{{.Task.Slot}}"
    db = service(*taken_from, source=source)._replace(places=tuple(ran_on.items()))
    places = [DataPlace(name, f"d{slot}") for slot, name in enumerate(taken_from, 1)]
    transfers = [DataTransfer(source=p, target=p, copies=False, pins=True) for p in places]
    swarm = SwarmState({}, "a", {name: api_node(name) for name in "ab"}, (db,))
    assert "".join(slot_nodes(swarm, db, transfers, old_data=old_data)) == expected
