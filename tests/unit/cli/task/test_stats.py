"""``stats``: the table of task usage, built from the stream of ``/swarmlet/board``."""

import json

import pytest
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import format_bytes

from tests.fakes.api_server import Pieces

MIB = 1 << 20


def task(ident: str, service: str, **more: Json) -> Json:
    row = {"id": ident, "service": service, "state": "running", "node": "n1", "slot": 1}
    return row | {"desired": "running", "since": 1, "created": 1} | more


def used(*tasks: tuple[str, int]) -> Json:
    """A usage sample from (task ID, thousandths of a core) pairs."""
    return {
        "at": 1,
        "tasks": {ident: [cpu * 10**6, 3 * MIB, 2048, 0, 0, 5] for ident, cpu in tasks},
    }


SERVICE = {"mode": "replicated", "wanted": 1, "image": "app", "version": 1, "created": 1}
FIRST: Json = {
    "whole": True,
    "rows": {
        "nodes": [
            {"id": "n1", "name": "w1", "role": "worker", "state": "ready", "availability": ""}
        ],
        "services": [
            {"id": "s1", "name": "web", "stack": "shop", **SERVICE},
            {"id": "s2", "name": "agent", **SERVICE},
        ],
        "tasks": [
            task("t1", "s1", memory=64 * MIB),
            task("t2", "s2", slot=0),
            task("t3", "s1", slot=2),
            task("t4", "s1", slot=3, state="failed"),
        ],
    },
    "samples": [{"at": 1}, used(("t1", 15), ("t2", 400))],
}
CHANGE: Json = {"gone": {"tasks": ["t2"]}}
SECOND: Json = {"samples": [used(("t1", 1000))], "doubt": "no quorum"}


@pytest.fixture(autouse=True)
def board(api):
    """Serve three messages, split at arbitrary bytes."""
    text = b"".join(
        json.dumps(line | {"at": 1}).encode() + b"\n" for line in (FIRST, CHANGE, SECOND)
    )
    api.on("GET /swarmlet/board", Pieces([text[:50], text[50:700], text[700:]]))


def test_stats_sorts_tasks_by_cpu_usage(cli):
    assert cli("stats", "--no-stream").out.splitlines() == [
        "TASK       NODE   CPU     MEMORY         NET IN / OUT    READ / WRITTEN",
        "agent.w1   w1     40.0%   3MiB           2KiB/s / 0B/s   0B/s / 5B/s",
        "web.1      w1     1.5%    3MiB / 64MiB   2KiB/s / 0B/s   0B/s / 5B/s",
        "web.2      w1     -       -              -               -",
    ]


def test_stats_prints_a_table_for_each_sample(cli):
    result = cli("stats", "--format", "{{.Name}} {{.CPUPerc}}")
    first = ["agent.w1 40.0%", "web.1 1.5%", "web.2 -"]
    assert result.out.splitlines() == [*first, "web.1 100.0%", "web.2 -"]
    assert "may be old: no quorum" in result.err


@pytest.mark.parametrize(
    ("name", "shown"),
    [("web", ["web.1", "web.2"]), ("web.2", ["web.2"]), ("t2", ["agent.w1"]), ("s2", ["agent.w1"])],
)
def test_stats_filters_by_service_or_task(cli, name, shown):
    assert cli("stats", "--no-stream", "--format", "{{.Name}}", name).out.splitlines() == shown


def test_stats_filters_by_stack(cli):
    assert cli("stats", "--no-stream", "--format", "{{.Name}}", "shop").out == "web.1\nweb.2\n"


def test_stats_fails_for_an_unknown_name(cli):
    result = cli("stats", "--no-stream", "wbe")
    assert result.status == 3
    assert "wbe has no tasks" in result.err


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0B"), (1023, "1023B"), (1536, "1.5KiB"), (200 * MIB, "200MiB"), (5 << 50, "5120TiB")],
)
def test_sizes_are_formatted_in_binary_units(size, text):
    assert format_bytes(size) == text


def test_stats_says_how_it_ends_if_its_output_is_a_pipe(cli):
    assert "add --no-stream" in cli("stats").err
    assert cli("stats", "--no-stream").err == ""
