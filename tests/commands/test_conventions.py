"""The conventions that all commands share, checked for each command of the tree."""

import json

import click
import pytest
from swarmlet.cli.common.options import ObjectNameType

from tests.commands.service.helpers import create, deploy, start
from tests.fakes.command_tree import LISTS, OF, command, paths
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait


@pytest.fixture
def shop(cluster):
    cluster.env["COMPOSE_PROJECT_NAME"] = "shop"
    deploy(cluster, "{web: {image: 'serves:1'}}")
    start(cluster, "--mount src=data,dst=/data --route shop.localhost,port=80", name="db")


@pytest.fixture
def one_of_everything(cluster, shop):
    create(cluster, "--mode replicated-job --schedule @monthly", name="dump")
    for noun in ("secret", "config"):
        cluster.ok(noun, "create", "site", "-", stdin="x")
    cluster.ok("grant", "add", "shop", "--port", "8000")
    cluster.ok("client", "create", "ci", "--credential", "--manager=n1")
    cluster.ok("notify", "add", "http://hooks.test/a")
    wait(push_to_store, cluster.machines["n1"], "app:1")
    cluster.sleep(65)  # an age in seconds would change between two lists


def test_every_list_supports_tables_json_quiet_and_templates(cli, one_of_everything):
    for path in LISTS:
        line = [*path.split(), *OF.get(path, ())]
        table = cli(*line).out.splitlines()
        assert table[0] == table[0].upper(), path
        in_json = cli(*line, "--format", "json").out
        rows = [json.loads(text) for text in in_json.splitlines()]
        if path == "compose ls":  # one array, as in Compose
            [rows] = rows
        assert len(rows) == len(table) - 1 > 0, path
        assert cli("--format", "json", *line).out == in_json, path
        by_template = cli(*line, "--format", "{{json .}}").out.splitlines()
        assert list(map(json.loads, by_template)) == rows, path
        idents = [row.get("ID") or row["Name"] for row in rows]
        assert cli(*line, "-q").out.splitlines() == idents, path
        assert cli("-q", *line).out.splitlines() == idents, path
        assert cli(*line, "--format", "{{.Nonsense}}").status == 2, path


FILTERED = [
    " ".join(path)
    for path in paths()
    if any("--filter" in param.opts for param in command(" ".join(path)).params)
]


def test_an_unknown_filter_lists_the_known_ones(cli, shop):
    for path in FILTERED:
        result = cli(*path.split(), *OF.get(path, ()), "--filter", "colour=red")
        assert (result.status, result.out) == (2, ""), path
        assert "the keys are " in result.err, path


#: What a command needs beside a name.
MORE = {
    "service update": ["--image", "x"],
    "node update": ["--role", "worker"],
    "client update": ["--role", "viewer"],
    "cp": ["nope:/file"],
    "compose cp": ["nope:/file"],
    "compose port": ["nope"],
    "export": ["nope"],
    "forward": ["nope"],
    "network why": ["nodes"],
    "stack rm": ["--yes"],
    "volume move": ["data"],
    "volume restore": ["--yes"],
    "volume rm": ["--yes"],
}
#: Commands whose argument is a new name or a file, or is looked up in a stream.
_NEW = {
    "man",
    "stats",
    "system backup",
    "system restore",
    "system support-bundle",
    "stack deploy",
    "stack validate",
    "secret create",
    "config create",
    "context create",
    *("grant add", "grant ls", "grant rm"),
}
NAMED = [
    " ".join(path)
    for path in paths()
    if " ".join(path) not in _NEW
    and any(
        isinstance(p, click.Argument) and isinstance(p.type, ObjectNameType)
        for p in command(" ".join(path)).params
    )
]


def _line(path: str) -> list[str]:
    lasts = {"scale": "nope=2", "forward": "0:80", "port": "80"}
    last = lasts.get(path.rsplit(maxsplit=1)[-1], "nope")
    return [*path.split(), *MORE.get(path, ()), last]


def test_missing_object_is_exit_status_3(cli, shop):
    results = {path: cli(*_line(path)) for path in NAMED}
    # Backups outlive their volume, so only their place is missing.
    assert "has no place for backups" in results.pop("volume backups").err
    assert {path: r for path, r in results.items() if (r.status, r.out) != (3, "")} == {}
    assert [path for path, result in results.items() if "fix:" not in result.err] == []


def test_a_daemon_that_is_not_there_is_exit_status_6(cluster, cli):
    cluster.env["COMPOSE_PROJECT_NAME"] = "shop"
    wait(cluster.machines["n1"].stop_daemon)
    results = {path: cli(*_line(path)) for path in NAMED if not path.startswith("context")}
    assert {path: r for path, r in results.items() if (r.status, r.out) != (6, "")} == {}
