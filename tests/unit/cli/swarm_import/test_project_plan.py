"""The plan for a Compose project: what differs from its files, and where its data goes."""

import msgspec
import pytest
from swarmlet.cli.swarm_import.core.facts import (
    ClusterState,
    ContainerBefore,
    DataPlace,
    ImportChoices,
    ImportRecord,
    MachineFacts,
)
from swarmlet.cli.swarm_import.core.project import ProjectContainer, origin_of, start_order
from swarmlet.cli.swarm_import.core.project_plan import (
    ProjectDefinition,
    ProjectPlan,
    ProjectSurvey,
)
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.anchors import anchor_of

from tests.fakes.import_sources import IMAGE, api_node, details
from tests.unit.cli.swarm_import.test_plan import DATA, NFS, refusals

ANONYMOUS = "a" * 64


def container(*args, **more):
    return ProjectContainer.parse(details(*args, **more), {})


def spec(*mounts, more=(), **settings):
    listed = [
        {"Type": "bind" if source.startswith("/") else "volume", "Source": source, "Target": target}
        for source, target in mounts
    ]
    template = {"ContainerSpec": {"Image": "app:latest", "Mounts": listed} | settings}
    return msgspec.convert({"Name": "shop_db", "TaskTemplate": template} | dict(more), ServiceSpec)


def plan(db, *containers, old=(), new=None, survey=(), **choices):
    new = new or {"x": MachineFacts(), "y": MachineFacts()}
    facts = ProjectSurvey(
        name="shop",
        machine="old",
        own_node="",
        containers=containers,
        definition=ProjectDefinition({"db": db}),
        old=MachineFacts(images={"sha256:1": IMAGE}, **dict(old)),
        new=new,
        cluster=ClusterState({name: api_node(name) for name in new}),
        record=ImportRecord(),
        choices=ImportChoices(**choices),
    )
    return ProjectPlan(facts._replace(**dict(survey)))


def moves(result):
    assert not refusals(result)
    return [(t.source.name, t.target.node_id, t.target.name, t.copies) for t in result.transfers]


def notes(result):
    return " | ".join(finding.text for finding in result.findings if finding.level == "differs")


VOLUME = ("data", "/db")
HAS_DATA = {"volumes": {"data": DATA}}


@pytest.mark.parametrize(
    ("wanted", "actual", "key"),
    [
        ({"Image": "app:2"}, {}, "image"),
        ({"Args": ["migrate"]}, {}, "command"),
        ({}, {"Cmd": ["debug"]}, "command"),
        ({"User": "70"}, {}, "user"),
        ({"Env": ["KEY="]}, {"Env": ["VERSION=1", "KEY=hunter2"]}, "variable KEY"),
        ({"Env": ["KEY"]}, {"Env": ["VERSION=1", "KEY=hunter2"]}, "variable KEY"),
        ({}, {"Env": ["VERSION=hunter2"]}, "variable VERSION"),
        ({"Labels": {"rule": "Host()"}}, {}, "label rule"),
        ({"Mounts": [{"Type": "volume", "Source": "new", "Target": "/db"}]}, {}, "mount /db"),
        (
            {"more": {"EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishedPort": 2}]}}},
            {},
            "ports",
        ),
    ],
)
def test_a_container_that_differs_from_the_files_is_refused_and_no_value_is_shown(
    wanted, actual, key
):
    db = spec(**wanted)
    text = refusals(plan(db, container(**actual)))
    assert f"differs from the files in: {key};" in text
    assert "hunter2" not in text
    assert key in notes(plan(db, container(**actual), uses_files=True))
    assert not refusals(plan(db, container(runs=False, **actual)))


def test_settings_added_by_the_image_or_the_engine_do_not_count_as_differing_from_the_files():
    db = spec(Command=["sh"], Env=["KEY=1", "UNSET"], Labels={"swarmlet.ready.optional": "true"})
    actual = {"Entrypoint": ["sh"], "Cmd": None, "Env": ["VERSION=1", "KEY=1", "HTTP_PROXY=x"]}
    assert not plan(db, container(**actual)).findings


def test_each_replica_gets_its_anonymous_volume_under_the_name_of_its_slot():
    other = "b" * 64
    result = plan(
        spec(("cache-{{.Task.Slot}}", "/cache")),
        container("db", (other, "/cache"), number=3),
        container("db", (ANONYMOUS, "/cache"), number=2),
        old={"volumes": {ANONYMOUS: DATA, other: DATA}},
    )
    assert moves(result) == [(ANONYMOUS, "x", "cache-1", True), (other, "x", "cache-2", True)]
    assert [place.name for place in result.pinned] == ["cache-1", "cache-2"]


def test_the_anonymous_volume_of_a_job_gets_the_slot_0():
    job = spec(("state-{{.Task.Slot}}", "/state"), more={"Mode": {"ReplicatedJob": {}}})
    ended = container("db", (ANONYMOUS, "/state"), runs=False)
    result = plan(job, ended, old={"volumes": {ANONYMOUS: DATA}})
    assert moves(result) == [(ANONYMOUS, "x", "state-0", True)]


def test_data_goes_to_the_chosen_node_else_the_projects_machine_else_the_one_with_most_room():
    same = DATA | {"identity": [1]}
    new = {"x": MachineFacts(volumes={"data": same}, free=10), "y": MachineFacts(free=1000)}
    given = (spec(VOLUME), container("db", VOLUME))
    facts = {"old": {"volumes": {"data": same}}, "new": new}
    assert moves(plan(*given, **facts, survey={"own_node": "x"})) == [("data", "x", "data", False)]
    assert moves(plan(*given, **facts)) == [("data", "y", "data", True)]
    chosen = plan(*given, **facts, survey={"own_node": "x"}, nodes={"old": "y"})
    assert moves(chosen) == [("data", "y", "data", True)]
    assert "give old=NODE" in refusals(plan(*given, **facts, nodes={"other": "y"}))


def test_other_data_of_the_same_name_is_never_overwritten():
    given = (spec(VOLUME), container("db", VOLUME))
    facts = {"old": HAS_DATA, "new": {"x": MachineFacts(**HAS_DATA)}}
    assert "node x has other data in volume data" in refusals(plan(*given, **facts))
    assert moves(plan(*given, **facts, volumes={"data": "none"})) == []
    own = ImportRecord(places={DataPlace("x", "data")})
    assert moves(plan(*given, **facts, survey={"record": own}))


def test_an_import_is_refused_if_the_node_lacks_disk_space_for_the_data():
    result = plan(
        spec(VOLUME), container("db", VOLUME), old=HAS_DATA, new={"x": MachineFacts(free=99)}
    )
    assert "it needs 100B, and has 99B free" in refusals(result)


def test_the_import_is_refused_if_a_container_that_is_not_imported_writes_to_the_data():
    given = (spec(VOLUME), container("db", VOLUME))
    foreign = {"Id": "f", "Names": ["/backup"], "Mounts": [{"Name": "data", "RW": True}]}
    result = plan(*given, old=HAS_DATA | {"containers": [foreign]})
    assert "the container backup writes to it" in refusals(result)
    result = plan(*given, container("cron", VOLUME), old=HAS_DATA, skipped=frozenset({"cron"}))
    assert "the container shop-cron-1 writes to it" in refusals(result)


def test_a_read_only_absolute_path_is_copied_and_ties_its_service_to_that_node():
    media = {"Type": "bind", "Source": "/srv/media", "Target": "/media", "ReadOnly": True}
    facts = {"paths": {"/srv/media": DATA}}
    result = plan(spec(Mounts=[media]), container("db", ("/srv/media", "/media")), old=facts)
    assert moves(result) == [("/srv/media", "x", "/srv/media", True)]
    assert result.pinned == [DataPlace("x", f"shop_{anchor_of('/srv/media').key}")]


def test_an_external_volume_on_a_file_server_is_defined_on_each_node_and_not_copied():
    result = plan(spec(VOLUME), container("db", VOLUME), old={"volumes": {"data": NFS}})
    assert moves(result) == []
    assert [body["DriverOpts"] for body in result.definitions.values()] == [NFS["Options"]] * 2


def test_data_that_the_compose_files_no_longer_mount_is_reported():
    unused = DATA | {"Labels": {"com.docker.compose.project": "shop"}}
    volumes = {ANONYMOUS: DATA, "shop_old": unused, "foreign": DATA}
    result = plan(spec(), container("db", (ANONYMOUS, "/db")), old={"volumes": volumes})
    assert [finding.subject for finding in result.findings] == ["service db", "volume shop_old"]


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (container("gone"), "the files no longer have its service"),
        (container("db", number=2, labels={"oneoff": "True"}), "compose run has not ended"),
        (container("gone", runs=False), ""),
    ],
)
def test_a_running_container_that_no_service_would_replace_is_refused(other, text):
    refusal = refusals(plan(spec(), container(), other))
    assert text in refusal
    assert bool(text) == bool(refusal)


def test_a_stack_of_the_projects_name_is_not_deployed_over():
    services = {"shop_web": {"Spec": {"Labels": {STACK_LABEL: "shop"}}}}
    cluster = ClusterState(
        {name: api_node(name) for name in "xy"}, services=decode(services, dict[str, ApiService])
    )
    assert "stack rm shop" in refusals(plan(spec(), container(), survey={"cluster": cluster}))


def test_a_container_that_the_import_has_renamed_and_stopped_keeps_its_earlier_name_and_state():
    stopped = details(runs=False) | {"Name": "/shop-db-1.imported"}
    parsed = ProjectContainer.parse(stopped, {"shop-db-1": ContainerBefore(runs=True)})
    assert (parsed.name, parsed.before.runs, parsed.runs_now) == ("shop-db-1", True, False)


def test_the_compose_files_are_taken_from_the_container_that_names_most_of_them():
    folder = {"project.working_dir": "/srv/shop"}
    origin = origin_of(
        container(labels=folder | {"project.config_files": files})
        for files in ("a.yml,/etc/b.yml", "a.yml")
    )
    assert origin.files == ("/srv/shop/a.yml", "/etc/b.yml")


def test_containers_start_after_what_they_depend_on():
    web = container("web", labels={"depends_on": "db:service_healthy:false,gone:service_started"})
    assert [[c.service for c in group] for group in start_order([web, container()])] == [
        ["db"],
        ["web"],
    ]
