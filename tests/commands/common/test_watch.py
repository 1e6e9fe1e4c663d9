"""``-w``: lists that keep running and show changes."""

import json

import pytest

from tests.commands.service.helpers import create, start
from tests.sim.cluster.laptop.blocking import wait


def watch(cluster, *options):
    command = cluster.start("service", "ls", *options)
    cluster.until(lambda: command.out)
    return command


def scale_between_two_polls(cluster, command):
    command.suspend()
    cluster.ok("service", "scale", "web=3")
    command.resume()
    cluster.sleep(3)


def test_watch_prints_a_line_for_each_change_on_a_pipe(cluster):
    start(cluster)
    command = watch(cluster, "-w")
    create(cluster, "--replicas 0", name="db")
    scale_between_two_polls(cluster, command)
    cluster.delete("/services/web")
    cluster.sleep(3)
    command.interrupt()
    assert cluster.finish(command).status == 130
    rows = [json.loads(line) for line in command.out.splitlines()]
    assert [(row["Name"], row["Replicas"], row["Change"]) for row in rows] == [
        ("web", "1/1", "added"),
        ("db", "0/0", "added"),
        ("web", "3/3", "changed"),
        ("web", "3/3", "removed"),
    ]


@pytest.mark.parametrize(
    ("options", "expected"),
    [(["-q"], "ID\nID\n"), (["--format", "{{.Replicas}} {{.Change}}"], "1/1 added\n3/3 changed\n")],
)
def test_watch_prints_changes_in_the_chosen_format(cluster, options, expected):
    ident = start(cluster)
    command = watch(cluster, "--watch", *options)
    scale_between_two_polls(cluster, command)
    assert command.out == expected.replace("ID", ident[:12])


def test_watch_survives_a_short_outage_of_the_daemon(cluster):
    start(cluster)
    command = watch(cluster, "-w", "--format", "{{.Replicas}}")
    wait(cluster.machines["n1"].stop_daemon)
    cluster.until(lambda: "still trying" in command.err)
    cluster.machines["n1"].power_on()
    cluster.until(lambda: cluster.machines["n1"].is_up and cluster.world.is_settled())
    scale_between_two_polls(cluster, command)
    assert command.out == "1/1\n3/3\n"


def test_watch_fails_at_once_for_an_unknown_service(cli):
    result = cli("service", "ps", "-w", "nope")
    assert result.status == 3
    assert "still trying" not in result.err
