"""List commands: Docker's columns, output formats, and narrow terminals."""

import json

import pytest
from swarmlet.cli.common import ago
from swarmlet.cli.common.table import Column, render_table
from swarmlet.model.quantities import NANOS, format_age

from tests.fakes import swarm


def test_service_ls_prints_dockers_columns(api, cli):
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]}
    api.on(
        "GET /services",
        [
            swarm.service("web10", replicas=None),
            swarm.service("web2", replicas=3, running=1, EndpointSpec=ports),
        ],
    )
    assert cli("service", "ls").out.splitlines() == [
        "ID             NAME    MODE         REPLICAS   IMAGE        PORTS",
        "svc-web20000   web2    replicated   1/3        nginx:1.29   *:8080->80/tcp host",
        "svc-web10000   web10   global       1/1        nginx:1.29",
    ]


def test_service_ls_shows_the_publish_address_of_ports(api, cli):
    ports = [
        {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
        {"TargetPort": 81, "PublishedPort": 8081, "PublishMode": "host"},
    ]
    labels = {"swarmlet.publish.address": "10.0.0.11"}
    web = swarm.service("web", Labels=labels, EndpointSpec={"Ports": ports})
    api.on("GET /services", [web])
    shown = cli("service", "ls", "--format", "{{.Ports}}").out
    assert shown == "10.0.0.11:8080->80/tcp, *:8081->81/tcp host\n"


@pytest.mark.parametrize(
    ("published", "shown"),
    [
        ([(8001, 81), (8000, 80), (8002, 82)], "*:8000-8002->80-82/tcp"),
        ([(8001, 80), (8000, 80), (8002, 80)], "*:8000-8002->80/tcp"),
        ([(8000, 80), (8001, 80), (8002, 81)], "*:8000-8001->80/tcp, *:8002->81/tcp"),
        ([(8000, 80), (8002, 82)], "*:8000->80/tcp, *:8002->82/tcp"),
        ([(0, 80), (0, 81)], "*:->80/tcp, *:->81/tcp"),
    ],
)
def test_service_ls_joins_consecutive_ports_into_ranges(api, cli, published, shown):
    """As in Docker, whatever order the client sent them in."""
    ports = [{"TargetPort": target, "PublishedPort": port} for port, target in published]
    api.on("GET /services", [swarm.service("web", EndpointSpec={"Ports": ports})])
    assert cli("service", "ls", "--format", "{{.Ports}}").out == f"{shown}\n"


def test_a_response_with_a_wrong_type_gives_an_error_with_the_field_and_advice(api, cli):
    api.on("GET /services", [swarm.service("web", Mode={"Replicated": {"Replicas": "two"}})])
    result = cli("service", "ls")
    assert result.status == 1
    assert "Spec.Mode.Replicated.Replicas" in result.err
    assert "same release" in result.err


def test_node_ls_quiet_prints_ids_without_the_star(cli):
    assert cli("node", "ls", "-q").out.split() == [swarm.node(n)["ID"] for n in ("mgr-1", "wrk-1")]


def test_node_ls_marks_itself_and_the_leader(api, cli):
    assert cli("node", "ls").out.splitlines() == [
        (
            "ID                            HOSTNAME   STATUS   AVAILABILITY   MANAGER STATUS"
            "   ENGINE VERSION"
        ),
        "id-mgr-100000000000000000 *   mgr-1      Ready    Active         Leader           29.0.1",
        "id-wrk-100000000000000000     wrk-1      Ready    Active                          29.0.1",
    ]


def test_service_ps_shows_history_states_and_errors(api, cli):
    web = swarm.service("web")
    api.on("GET /services/web", web)
    api.on("GET /services", [web])
    hour = 3600  # an age in seconds would change while the test runs
    api.on(
        "GET /tasks",
        [
            swarm.task(
                web, 1, "failed", err="exit 1: no such file", age=30 * hour, desired="shutdown"
            ),
            swarm.task(web, 1, age=3 * hour, number=1),
        ],
    )
    assert cli("service", "ps", "web").out.splitlines() == [
        (
            "ID             NAME        IMAGE        NODE    DESIRED STATE   CURRENT STATE"
            "         ERROR"
        ),
        "tsk1-1-web00   web.1       nginx:1.29   wrk-1   Running         Running 3 hours ago",
        (
            "tsk0-1-web00    \\_ web.1   nginx:1.29   wrk-1   Shutdown        "
            'Failed 30 hours ago   "exit 1: no such file"'
        ),
    ]
    assert api.sent("GET /tasks")[0].filters == {"service": [web["ID"]]}


def test_service_ps_lists_a_running_task_above_its_newer_stopped_replacement(api, cli):
    web = swarm.service("web")
    api.on("GET /services/web", web)
    api.on("GET /services", [web])
    stopped = swarm.task(web, 1, "shutdown", age=3, number=1, desired="shutdown")
    api.on("GET /tasks", [stopped, swarm.task(web, 1, age=90)])
    lines = cli("service", "ps", "web", "--format", "{{.Name}} {{.DesiredState}}").out.splitlines()
    assert lines == ["web.1 Running", " \\_ web.1 Shutdown"]


def test_no_resolve_shows_ids_and_fetches_no_names(api, cli):
    web = swarm.service("web")
    api.on("GET /tasks", [swarm.task(web, 1)])
    shown = cli("task", "ls", "--no-resolve", "--format", "{{.Name}} {{.Node}}").out
    assert shown == f"{web['ID']}.1 {swarm.node('wrk-1')['ID']}\n"
    assert [repr(request) for request in api.requests] == ["GET /tasks"]


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--format", "json"], ('{"ID": "svc-web00000", "Name": "web", "Mode": "replicated", '
         '"Replicas": "1/1", "Image": "nginx:1.29", "Ports": ""}\n')),
        (["--format", "{{.Name}}\\t{{upper .Mode}}"], "web\tREPLICATED\n"),
        (["--format", "{{.Image | truncate 5}}"], "nginx\n"),
        (["--format", "table {{.Name}}\\t{{.Replicas}}"], "NAME   REPLICAS\nweb    1/1\n"),
        (["-q"], "svc-web00000\n"),
        (["-q", "--no-trunc"], "svc-web000000000000000000\n"),
    ],
)  # fmt: skip
def test_service_ls_prints_each_output_format(api, cli, args, expected):
    api.on("GET /services", [swarm.service("web")])
    assert cli("service", "ls", *args).out == expected


def test_global_format_applies_if_the_command_has_none(api, cli):
    api.on("GET /services", [swarm.service("web")])
    web = swarm.service("web", Labels={"com.docker.stack.namespace": "shop"})
    api.on("GET /services", [web])
    assert json.loads(cli("--format", "json", "stack", "ls").out) == {
        "Name": "shop",
        "Services": "1",
    }


def test_filters_are_sent_in_dockers_form(api, cli):
    cli("service", "ls", "-f", "name=web", "-f", "label=a=b")
    assert api.sent("GET /services")[0].filters == {"name": ["web"], "label": ["a=b"]}


def test_inspect_prints_an_array(api, cli):
    api.on("GET /nodes/wrk-1", swarm.node("wrk-1"))
    [node] = json.loads(cli("node", "inspect", "wrk-1").out)
    assert node["Description"]["Hostname"] == "wrk-1"


WIDE = [{"N": "shop_api", "I": "registry.example.com/shop/api:1.9.1", "E": "exit 1: out of memory"}]
COLUMNS = (Column("NAME", "N", 0), Column("IMAGE", "I", 2), Column("ERROR", "E", 1))


@pytest.mark.parametrize("width", [20, 30, 40, 50, 60, 70, 80])
def test_no_line_is_wider_than_the_terminal(width):
    lines = render_table(COLUMNS, WIDE, width=width)
    assert all(len(line) <= width for line in lines)
    assert "shop_api" in lines[1]


def test_the_column_that_matters_least_shrinks_first():
    assert render_table(COLUMNS, WIDE, width=55)[1] == (
        "shop_api   registry.example.co…   exit 1: out of memory"
    )


def test_table_is_not_cut_on_a_pipe():
    assert WIDE[0]["I"] in render_table(COLUMNS, WIDE, width=None)[1]


def test_control_characters_in_cells_become_blanks():
    [_, line] = render_table((Column("NAME", "N"),), [{"N": "a\x1b[31mb\nc"}], width=None)
    assert line == "a [31mb c"


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0, "less than a second"), (1, "1 second"), (59, "59 seconds"), (60, "about a minute"),
        (150, "2 minutes"), (3600, "about an hour"), (7200, "2 hours"), (172_800, "2 days"),
        (14 * 86_400, "2 weeks"), (90 * 86_400, "3 months"), (800 * 86_400, "2 years"),
    ],
)  # fmt: skip
def test_elapsed_times_are_worded_as_in_docker(seconds, words):
    assert format_age(seconds * NANOS, in_words=True) == words


@pytest.mark.parametrize(
    "stamp",
    ["", "never", "0001-01-01T00:00:00Z", "2025-13-01"],
    ids=["none", "word", "zero", "bad"],
)
def test_unset_or_invalid_timestamp_has_no_age(stamp):
    assert ago.describe_age(stamp) == ""
