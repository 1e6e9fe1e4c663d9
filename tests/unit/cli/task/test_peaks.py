"""``stats --since``: the peaks of ``/swarmlet/peaks`` as tables."""

import json
import time
from unittest import mock

import pytest
from swarmlet.runtime.clock import SECOND

MIB = 1 << 20

#: 15 January 2027, 08:00 UTC.
START = 1_800_000_000 * SECOND


def series(name, *mebibytes, **more):
    """A series whose hundredths of a core are its MiB of memory."""
    cpu = [value and value * 10**7 for value in mebibytes]
    memory = [value and value * MIB for value in mebibytes]
    return {"name": name, "cpu": cpu, "memory": memory} | more


HISTORY = {
    "start": START,
    "nodes": [
        series("w1", 50, None, None, 190, id="n1", total_cpu=2 * SECOND, total_memory=512 * MIB)
    ],
    "services": [
        series("job", None, None, None, None, out_of_memory=[0, 2, 3]),
        series("shop_db", 10, None, None, 90, stack="shop", task_memory=[MIB, None, None, 2 * MIB]),
    ],
}


@pytest.fixture(autouse=True)
def peaks(api):
    api.on("GET /swarmlet/peaks", HISTORY)
    with mock.patch.dict("os.environ", TZ="America/New_York"):
        time.tzset()
        yield
    time.tzset()


def test_each_node_and_service_has_its_peaks_with_their_local_times(cli):
    done = cli("stats", "--since", "12h")
    assert (done.status, done.out.splitlines()) == (
        0,
        [
            "NAME      CPU           AT             MEMORY            AT",
            "node w1   190% / 200%   15 Jan 03:15   190MiB / 512MiB   15 Jan 03:15",
            "shop_db   90%           15 Jan 03:15   90MiB             15 Jan 03:15",
            "job       -             -              -                 -",
        ],
    )
    assert done.err.splitlines() == [
        "the peaks of each 5m since 15 Jan 03:00; times are in EST",
        (
            "warning: job had a process killed for lack of memory: "
            "15 Jan 03:00 to 03:05, 15 Jan 03:10 to 03:20"
        ),
        "warning: node w1 has recorded nothing: 15 Jan 03:05 to 03:15",
    ]


@pytest.mark.parametrize("name", ["shop_db", "shop"])
def test_a_name_shows_the_course_with_its_gaps(api, cli, name):
    assert cli("stats", "--since", "1h", name).out.splitlines() == [
        "NAME      FROM           CPU   MEMORY   LARGEST TASK",
        "shop_db   15 Jan 03:00   10%   10MiB    1MiB",
        "shop_db   15 Jan 03:05   -     -",
        "shop_db   15 Jan 03:10   -     -",
        "shop_db   15 Jan 03:15   90%   90MiB    2MiB",
    ]
    assert api.sent("GET /swarmlet/peaks")[0].query["services"] == name


def test_a_long_course_has_rows_of_local_hours_and_json_has_every_window(api, cli, monkeypatch):
    values = [1] * 577
    values[7] = 300
    api.on("GET /swarmlet/peaks", {"start": START, "nodes": [series("w1", *values, id="n1")]})
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    time.tzset()
    lines = cli("stats", "--since", "48h", "w1").out.splitlines()
    assert len(lines) == 1 + 49
    assert lines[1:3] == [
        "node w1   15 Jan 13:30   1%     1MiB",
        "node w1   15 Jan 14:00   300%   300MiB",
    ]
    rows = cli("stats", "--since", "48h", "--format", "json", "w1").out.splitlines()
    assert len(rows) == 577
    spike = json.loads(rows[7])
    assert (spike["Time"], spike["MemoryBytes"]) == ("2027-01-15T14:05:00+05:30", str(300 * MIB))


def test_a_node_that_does_not_answer_is_named_and_fails_the_command(api, cli):
    silent = {"id": "n2", "name": "w2", "reason": "runs an older version"}
    api.on("GET /swarmlet/peaks", HISTORY | {"missing": [silent]})
    done = cli("stats", "--since", "1h")
    assert (done.status, len(done.out.splitlines())) == (1, 4)
    assert "w2 is not included: runs an older version" in done.err
    assert "w2 did not answer" in cli("stats", "--since", "1h", "w2").err


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("--since 1h shop_bd", 3, "called shop_bd has peaks in this period"),
        ("--since night", 2, "is not a time"),
        ("--since 1h --until 2h", 2, "--since is after --until"),
        ("--since 100h --until 50h", 2, "peaks are kept for two days"),
    ],
)
def test_mistakes_get_one_clear_error(cli, words, status, message):
    done = cli("stats", *words.split())
    assert (done.status, done.out) == (status, "")
    assert message in done.err


def test_an_older_manager_is_named_as_the_cause(api, cli):
    api.refuse("GET /swarmlet/peaks", 404, "page not found")
    done = cli("stats", "--since", "1h")
    assert done.status != 0
    assert "older release of swarmlet, which keeps no peaks" in done.err


@pytest.mark.parametrize(
    ("joined_at", "warning"),
    [("08:11:00", ""), ("08:01:00", "03:05 to 03:15"), ("07:00:00", "03:00 to 03:15")],
)
def test_the_time_before_a_node_joined_is_no_gap(api, cli, joined_at, warning):
    node = series("w1", None, None, None, 190, id="n1")
    api.on("GET /swarmlet/peaks", {"start": START, "nodes": [node], "services": []})
    api.on("GET /nodes", [{"ID": "n1", "CreatedAt": f"2027-01-15T{joined_at}.123456789Z"}])
    errors = cli("stats", "--since", "1h").err
    assert errors.partition("has recorded nothing: 15 Jan ")[2].strip() == warning


def test_the_temporary_services_of_setup_are_not_listed(api, cli):
    services = [series("swarmlet-traffic-check-q3x0f8c1a2", 1), series("shop_db", 1)]
    api.on("GET /swarmlet/peaks", HISTORY | {"services": services})
    names = cli("stats", "--since", "1h", "--format", "{{.Name}}").out.split()
    assert names == ["w1", "shop_db"]
