"""``service history``, and the rollback to one of its versions."""

import json

import pytest
from swarmlet.display.changes import summarize_fields
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import diff_specs

from tests.fakes import swarm

ANN = {
    "User": "root", "Login": "ann", "Client": "", "Address": "", "Program": "swarmlet/0.1.0",
    "NodeID": "n1", "Node": "mgr-1",
}  # fmt: skip
LAPTOP = {
    "User": "", "Login": "", "Client": "laptop", "Address": "192.0.2.7",
    "Program": "Docker-Client/28.3.0 (linux)", "NodeID": "n1", "Node": "mgr-1",
}  # fmt: skip
IMAGE = "TaskTemplate.ContainerSpec.Image"


def change(version: int, **fields: Json) -> Json:
    return {
        "Version": {"Index": version},
        "At": "2020-01-01T00:00:00Z",
        "Action": "update",
        "Reason": "",
        "Author": ANN,
        "Differences": [],
        **fields,
    }


CHANGES = [
    change(
        30,
        Action="rollback",
        Reason="update rolled back due to failure",
        Author=None,
        Differences=[{"Path": IMAGE, "Before": "nginx:1.30", "After": "nginx:1.29@sha256:0a"}],
    ),
    change(20, Author=LAPTOP, Differences=None),
    change(10, Action="create", Differences=[{"Path": IMAGE, "Before": None, "After": "nginx"}]),
]


@pytest.fixture(autouse=True)
def _web(api):
    api.on("GET /swarmlet/services/web/history", CHANGES)


def test_service_history_lists_time_author_origin_and_change(cli):
    lines = [line.split("   ") for line in cli("service", "history", "web").out.splitlines()]
    cells = [[cell.strip() for cell in line if cell.strip()] for line in lines]
    assert cells[0] == ["VERSION", "WHEN", "WHO", "FROM", "WITH", "CHANGE"]
    assert [[line[0], *line[2:]] for line in cells[1:]] == [
        ["30", "the cluster", "rolled back: image nginx:1.30 → nginx:1.29"],
        ["20", "laptop", "192.0.2.7", "Docker-Client/28.3.0", "the changed fields are not stored"],
        ["10", "root (ann)", "mgr-1", "swarmlet/0.1.0", "created"],
    ]


@pytest.mark.parametrize("order", [("web", "--diff"), ("--diff", "web")])
def test_history_diff_shows_the_fields_of_all_changes(cli, order):
    lines = cli("service", "history", *order).out.splitlines()
    assert lines[0].startswith("version 30, ")
    assert lines[0].endswith(" ago, by the cluster")
    assert lines[1:5] == [
        "  update rolled back due to failure",
        f"  {IMAGE}",
        '    - "nginx:1.30"',
        '    + "nginx:1.29@sha256:0a"',
    ]
    assert lines[5].endswith("by laptop from 192.0.2.7 with Docker-Client/28.3.0")
    assert lines[-2:] == [f"  {IMAGE}", '    + "nginx"']


def test_history_diff_with_a_version_shows_only_that_change(cli):
    lines = cli("service", "history", "web", "--diff", "20").out.splitlines()
    assert lines[1:] == ["  the changed fields are not stored"]
    missing = cli("service", "history", "web", "--diff", "21")
    assert (missing.status, missing.out) == (3, "")
    assert "version 21 of web is not in the history" in missing.err


def test_history_supports_json_and_templates(cli):
    lines = cli("service", "history", "web", "--format", "json").out.splitlines()
    assert [json.loads(line) for line in lines] == CHANGES
    assert cli("service", "history", "web", "--format", "{{.Who}}").out.splitlines()[1] == "laptop"


def test_service_history_needs_a_service_name(cli):
    assert cli("service", "history").status == 2


def test_inspect_pretty_lists_the_latest_changes(api, cli):
    web = swarm.service("web")
    api.on("GET /services/web", web)
    described = cli("service", "inspect", "--pretty", "web").out
    assert "Changed:" not in described  # the daemon has no history route
    api.on(f"GET /swarmlet/services/{web['ID']}/history", CHANGES)
    described = cli("service", "inspect", "--pretty", "web").out
    assert described.splitlines()[-1].endswith(" by root (ann): created")


def test_rollback_sends_the_previous_or_the_given_version(api, cli):
    web = swarm.service("web")
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {})
    for options, word in (([], "previous"), (["--to", "20"], "20")):
        assert cli("service", "rollback", "-d", *options, "web").status == 0
        assert api.requests[-1].query["rollback"] == word


def test_change_summary_lists_image_and_replicas_first():
    before: Json = {
        "Labels": {"com.docker.stack.image": "a"},
        "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {"ContainerSpec": {"Image": "a", "Env": ["A=1"]}},
    }
    after: Json = {
        "Labels": {"com.docker.stack.image": "b", "zone": "x"},
        "Mode": {"Replicated": {"Replicas": 3}},
        "TaskTemplate": {"ContainerSpec": {"Image": "b", "Env": ["A=2"]}, "ForceUpdate": 1},
    }
    assert summarize_fields(diff_specs(before, after)) == (
        "image a → b, replicas 2 → 3, tasks restarted, Labels.zone, Env"
    )
    pinned: Json = {"TaskTemplate": {"ContainerSpec": {"Image": "a@sha256:0"}}}
    newer: Json = {"TaskTemplate": {"ContainerSpec": {"Image": "a@sha256:1"}}}
    assert summarize_fields(diff_specs(pinned, newer)) == "image a (another digest)"


def test_lists_are_compared_by_item_and_a_new_order_is_a_change():
    first, second, third = (
        {"Env": env} for env in (["A=1", "B=1"], ["A=1", "B=2"], ["B=1", "A=1"])
    )
    assert [(d.before, d.after) for d in diff_specs(first, second)] == [(["B=1"], ["B=2"])]
    assert [(d.before, d.after) for d in diff_specs(first, third)] == [(first["Env"], third["Env"])]
