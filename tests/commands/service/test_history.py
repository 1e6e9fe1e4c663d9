"""``service history``, and the rollback to one of its versions."""

import json
import random
import re

import pytest
from swarmlet import __version__
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.state.history import SPEC_BYTES

from tests.commands.service.helpers import container_spec, create, run, start, update
from tests.sim.cluster.edges import returning

IMAGE = "TaskTemplate.ContainerSpec.Image"
PROGRAM = f"swarmlet/{__version__}"
LAPTOP = Caller(role=ClientRole.ADMIN, name="laptop", address="192.0.2.7")


@pytest.fixture
def versions(cluster, monkeypatch):
    """Ann creates web, a client updates it, and the cluster rolls back. The newest comes first."""
    # Only a real socket tells who is at its other end.
    monkeypatch.setattr(
        "swarmlet.api.routes.service_history.identify_local_user", returning(("root", "ann", 0))
    )
    line = "service create --name web --update-failure-action rollback serves:1"
    run(cluster, line)
    cluster.world.registry.push("crashes:1")
    run(cluster, "service update -d --image crashes:1 web", caller=LAPTOP)
    cluster.until(lambda: len(changes(cluster)) == 3)
    return [str(change["Version"]["Index"]) for change in changes(cluster)]


def changes(cluster):
    return cluster.get("/swarmlet/services/web/history")


def test_service_history_lists_time_author_origin_and_change(cli, versions):
    titles, *rows = (
        re.split("   +", line) for line in cli("service", "history", "web").out.splitlines()
    )
    assert titles == ["VERSION", "WHEN", "WHO", "FROM", "WITH", "CHANGE"]
    assert [row[0] for row in rows] == versions
    assert [row[2:] for row in rows] == [
        ["the cluster", "rolled back: image crashes:1 → serves:1, Placement.Platforms"],
        ["laptop", "192.0.2.7", PROGRAM, "image serves:1 → crashes:1, Placement.Platforms"],
        ["root (ann)", "n1", PROGRAM, "created"],
    ]


def test_history_diff_shows_the_fields_of_all_changes(cli, versions):
    text = cli("service", "history", "web", "--diff").out
    rollback, change, creation = re.split("(?m)^version ", text)[1:]
    assert re.match(
        rf"{versions[0]}, .* ago, by the cluster\n  update rolled back due to", rollback
    )
    assert re.search(rf'  {IMAGE}\n    - "crashes:1@sha256:\w+"\n    \+ "serves:1"\n', rollback)
    assert f"by laptop from 192.0.2.7 with {PROGRAM}\n" in change
    assert f'  {IMAGE}\n    + "serves:1"\n' in creation
    assert cli("service", "history", "--diff", "web").out.count(IMAGE) == 3


def test_history_diff_with_a_version_shows_only_that_change(cli, versions):
    text = cli("service", "history", "web", "--diff", versions[1]).out
    assert re.findall(r"(?m)^version (\d+)", text) == [versions[1]]
    missing = cli("service", "history", "web", "--diff", "999")
    assert (missing.status, missing.out) == (3, "")
    assert "version 999 of web is not in the history" in missing.err


def test_history_supports_json_and_templates(cluster, cli, versions):
    lines = cli("service", "history", "web", "--format", "json").out.splitlines()
    assert [json.loads(line) for line in lines] == changes(cluster)
    assert cli("service", "history", "web", "--format", "{{.Who}}").out.splitlines()[1] == "laptop"


def test_inspect_pretty_lists_the_latest_changes(cluster, cli, versions):
    described = cli("service", "inspect", "--pretty", "web").out
    assert described.splitlines()[-1].endswith(" by root (ann): created")


def test_inspect_pretty_lists_no_changes_if_an_older_manager_has_no_history(cluster):
    ident = create(cluster)
    cluster.script(f"GET /swarmlet/services/{ident}/history", (404, {"message": "page not found"}))
    assert "Changed:" not in cluster.ok("service", "inspect", "--pretty", "web").out


def test_history_shows_a_change_by_dockers_client_whose_fields_were_not_stored(
    cluster, cli, monkeypatch
):
    monkeypatch.setattr("swarmlet.client.api._PROGRAM", "Docker-Client/28.3.0 (linux)")
    too_large = random.Random(0).randbytes(SPEC_BYTES).hex()
    create(cluster, f"--replicas 0 --env A={too_large}")
    for value in "12":
        update(cluster, f"--env-add A={value}")
    version = changes(cluster)[1]["Version"]["Index"]
    note = "the changed fields are not stored"
    row = cli("service", "history", "web").out.splitlines()[2]
    assert row.endswith(f"Docker-Client/28.3.0   {note}")
    assert cli("service", "history", "web", "--diff", version).out.splitlines()[1:] == [f"  {note}"]


def test_rollback_returns_to_the_previous_or_the_given_version(cluster):
    start(cluster)
    [first] = changes(cluster)
    for image in ("serves:2", "serves:3"):
        update(cluster, f"--image {image}")
        cluster.sleep(20)
    cluster.ok("service", "rollback", "-d", "web")
    assert container_spec(cluster)["Image"] == "serves:2"
    cluster.ok("service", "rollback", "-d", "--to", first["Version"]["Index"], "web")
    assert container_spec(cluster)["Image"] == "serves:1"
