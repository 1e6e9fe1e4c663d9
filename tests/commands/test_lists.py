"""List commands: Docker's columns, and the output formats."""

import json

import pytest

from tests.commands.service.helpers import create, run, skip_time, start, tasks
from tests.sim.cluster.users import service_spec


def test_service_ls_prints_dockers_columns(cluster, cli):
    ten = start(cluster, "--mode global", name="web10")
    two = create(cluster, "--replicas 3 -p published=8080,target=80,mode=host", name="web2")
    cluster.until(lambda: tasks(cluster, "web2", state="running"))
    assert cli("service", "ls").out.splitlines() == [
        "ID             NAME    MODE         REPLICAS   IMAGE      PORTS",
        f"{two[:12]}   web2    replicated   1/3        serves:1   *:8080->80/tcp host",
        f"{ten[:12]}   web10   global       1/1        serves:1",
    ]


def test_service_ls_shows_the_publish_address_of_ports(cluster, cli):
    create(cluster, "-p 8080:80 --label swarmlet.publish.address=192.0.2.11")
    shown = cli("service", "ls", "--format", "{{.Ports}}").out
    assert shown == "192.0.2.11:8080->80/tcp\n"


@pytest.mark.parametrize(
    ("published", "shown"),
    [
        ([(8001, 81), (8000, 80), (8002, 82)], "*:8000-8002->80-82/tcp"),
        ([(8001, 80), (8000, 80), (8002, 80)], "*:8000-8002->80/tcp"),
        ([(8000, 80), (8001, 80), (8002, 81)], "*:8000-8001->80/tcp, *:8002->81/tcp"),
        ([(8000, 80), (8002, 82)], "*:8000->80/tcp, *:8002->82/tcp"),
        ([(0, 80), (0, 81)], "*:->80/tcp host, *:->81/tcp host"),
    ],
)
def test_service_ls_joins_consecutive_ports_into_ranges(cluster, cli, published, shown):
    """As in Docker, whatever order the client sent them in."""
    mode = "host" if "host" in shown else "ingress"
    ports = [
        {"TargetPort": target, "PublishedPort": port, "PublishMode": mode}
        for port, target in published
    ]
    cluster.create(service_spec("web", "serves:1", 0, EndpointSpec={"Ports": ports}))
    assert cli("service", "ls", "--format", "{{.Ports}}").out == f"{shown}\n"


def test_node_ls_marks_the_current_node_and_the_leader_and_prints_only_ids_if_quiet(make_cluster):
    cluster = make_cluster(workers=1)
    manager, worker = (machine.node_id for machine in cluster.machines.values())
    assert cluster.ok("node", "ls").out.splitlines() == [
        f"{'ID':25}     HOSTNAME   STATUS   AVAILABILITY   MANAGER STATUS   ENGINE VERSION",
        f"{manager} *   n1         Ready    Active         Leader           20.10",
        f"{worker}     n2         Ready    Active                          20.10",
    ]
    assert cluster.ok("node", "ls", "-q").out.split() == [manager, worker]


def test_service_ps_shows_history_states_and_errors(cluster, cli):
    create(cluster, name="other")
    start(cluster)
    engine = cluster.machines["n1"].engine
    engine.end(engine.running("web")[0]["Id"], 1)
    cluster.sleep(10)
    skip_time(cluster, 3 * 3600)
    old, new = (task["ID"][:12] for task in tasks(cluster))
    error = '"task: non-zero exit (1)"'
    assert cli("service", "ps", "web").out.splitlines() == [
        "ID             NAME        IMAGE      NODE   DESIRED STATE   CURRENT STATE         ERROR",
        f"{new}   web.1       serves:1   n1     Running         Running 3 hours ago",
        f"{old}    \\_ web.1   serves:1   n1     Shutdown        Failed 3 hours ago    {error}",
    ]


def test_service_ps_lists_a_running_task_above_its_newer_stopped_replacement(cluster, cli):
    start(cluster, "--update-order start-first --update-failure-action rollback")
    cli("service", "update", "--image", "missing:1", "web")
    assert tasks(cluster)[0]["DesiredState"] == "running"
    lines = cli("service", "ps", "web", "--format", "{{.Name}} {{.DesiredState}}").out.splitlines()
    assert lines[:2] == ["web.1 Running", " \\_ web.1 Shutdown"]


def test_no_resolve_shows_ids_and_fetches_no_names(cluster):
    ident = start(cluster)
    result = run(cluster, "task ls --no-resolve --format '{{.Name}} {{.Node}}'")
    assert result.out == f"{ident}.1 {cluster.machines['n1'].node_id}\n"
    assert [repr(request) for request in result.requests] == ["GET /tasks"]


def test_service_ls_prints_each_output_format(cluster, cli):
    ident = start(cluster)
    row = {"ID": ident[:12], "Name": "web", "Mode": "replicated", "Replicas": "1/1"}
    outputs = {
        "json": json.dumps(row | {"Image": "serves:1", "Ports": ""}) + "\n",
        "{{.Name}}\\t{{upper .Mode}}": "web\tREPLICATED\n",
        "{{.Image | truncate 5}}": "serve\n",
        "table {{.Name}}\\t{{.Replicas}}": "NAME   REPLICAS\nweb    1/1\n",
        'table {{printf "%s/%s" .Name .Mode}}': "NAME/MODE\nweb/replicated\n",
    }
    assert {style: cli("service", "ls", "--format", style).out for style in outputs} == outputs
    assert cli("service", "ls", "-q").out == f"{ident[:12]}\n"
    assert cli("service", "ls", "-q", "--no-trunc").out == f"{ident}\n"


def test_global_format_applies_if_the_command_has_none(cluster, cli):
    create(cluster, "--label com.docker.stack.namespace=shop")
    assert json.loads(cli("--format", "json", "stack", "ls").out) == {
        "Name": "shop",
        "Services": "1",
    }


def test_a_list_shows_only_what_passes_all_filters(cluster, cli):
    for name, label in (("web1", "a=b"), ("web2", "a=c"), ("db", "a=b")):
        create(cluster, f"--label {label}", name=name)
    assert (
        cli("service", "ls", "-f", "name=web", "-f", "label=a=b", "--format", "{{.Name}}").out
        == "web1\n"
    )


def test_inspect_prints_an_array(cli):
    [node] = json.loads(cli("node", "inspect", "n1").out)
    assert node["Description"]["Hostname"] == "n1"
