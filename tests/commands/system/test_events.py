"""``events``: the API's events as Docker's lines, as JSON, or through a template."""

import datetime as dt
import json

import pytest

from tests.sim.cluster.users import service_spec

SO_FAR = ("events", "--since", "1h", "--until", "1s", "-f", "type=service")


@pytest.fixture(autouse=True)
def _two_services(cluster):
    for name in ("web", "db"):
        cluster.create(service_spec(name, "serves:1", 0))
    cluster.sleep(3)


def test_events_prints_one_line_per_event(cluster):
    cluster.ok("service", "scale", "-d", "web=1")
    cluster.sleep(3)
    lines = cluster.ok(*SO_FAR).out.splitlines()
    events = [json.loads(line) for line in cluster.ok(*SO_FAR, "--format=json").out.splitlines()]
    assert len(lines) == len(events) == 3
    time, _, words = lines[2].partition(" ")
    ident = cluster.get("/services/web")["ID"]
    assert words == f"service update {ident} (name=web, replicas.new=1, replicas.old=0)"
    assert (events[2]["Action"], events[2]["Actor"]["ID"]) == ("update", ident)
    assert f".{events[2]['timeNano'] % 10**9:09d}" in time
    assert int(dt.datetime.fromisoformat(time).timestamp()) == events[2]["time"]


def test_events_supports_templates(cli):
    assert cli(*SO_FAR, "--format", "{{.Actor.Attributes.name}}").out == "web\ndb\n"


def test_events_filters_by_type_and_starts_at_the_given_time(cli, cluster):
    cluster.sleep(60)
    cluster.ok("service", "rm", "db")
    wanted = ("-f", "type=node", "-f", "type=service", "--format", "{{.Type}} {{.Action}}")
    command = cluster.start("events", "--since", "2030-01-01T00:01Z", *wanted)
    cluster.sleep(1)
    cluster.ok("secret", "create", "key", "-", stdin="x")
    cluster.ok("node", "update", "--label-add", "a=b", "n1")
    cluster.until(lambda: "node" in command.out)
    assert command.out == "service remove\nnode update\n"
    assert cli("events", "-f", "colour=red").status == 2
