"""``stats --since``: the peaks as tables. A cluster begins at 19:00 in New York."""

import json

import pytest

from tests.commands.service.helpers import skip_time, start
from tests.commands.zones import time_zone
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.load import Load


@pytest.fixture(autouse=True)
def _new_york():
    with time_zone("America/New_York"):
        yield


MIB = 1 << 20


def use(cluster, owner, mebibytes):
    """Let the host or a container use so many MiB, and as many hundredths of a core."""
    load = cluster.machines["n1"].engine.loads.setdefault(owner, Load())
    load.change(cpu=mebibytes * 10**7, memory=mebibytes * MIB)


def run_out_of_memory(cluster):
    engine = cluster.machines["n1"].engine
    engine.end(engine.running("job")[0]["Id"], 137, oom=True)


@pytest.fixture
def history(cluster):
    """Some load at 19:00, more at 19:15, and no record between them."""
    start(cluster, "--replicas 2 --label com.docker.stack.namespace=shop", name="shop_db")
    start(cluster, name="job")
    first, second = (c["Id"] for c in cluster.machines["n1"].engine.running("shop_db"))
    for pause, loads in ((0, (50, 4, 6)), (900, (190, 30, 60))):
        skip_time(cluster, pause)
        for owner, mebibytes in zip(("host", first, second), loads, strict=True):
            use(cluster, owner, mebibytes)
        run_out_of_memory(cluster)
        cluster.sleep(35)


def test_each_node_and_service_has_its_peaks_with_their_local_times(cluster, history):
    skip_time(cluster, 300)
    for owner in cluster.machines["n1"].engine.loads:
        use(cluster, owner, 1)
    run_out_of_memory(cluster)
    cluster.sleep(15)
    done = cluster.ok("stats", "--since", "19:00")
    assert done.out.splitlines() == [
        "NAME      CPU           AT             MEMORY          AT",
        "node n1   190% / 400%   31 Dec 19:15   190MiB / 8GiB   31 Dec 19:15",
        "shop_db   90%           31 Dec 19:15   90MiB           31 Dec 19:15",
        "job       -             -              -               -",
    ]
    assert done.err.splitlines() == [
        "the peaks of each 5m since 31 Dec 19:00; times are in EST",
        (
            "warning: job had a process killed for lack of memory: "
            "31 Dec 19:00 to 19:05, 31 Dec 19:15 to 19:25"
        ),
        "warning: node n1 has recorded nothing: 31 Dec 19:05 to 19:15",
    ]


def test_stats_of_one_service_or_stack_has_a_row_for_each_period_also_without_records(
    cluster, history
):
    for name in ("shop_db", "shop"):
        assert cluster.ok("stats", "--since", "19:00", name).out.splitlines() == [
            "NAME      FROM           CPU   MEMORY   LARGEST TASK",
            "shop_db   31 Dec 19:00   10%   10MiB    6MiB",
            "shop_db   31 Dec 19:05   -     -",
            "shop_db   31 Dec 19:10   -     -",
            "shop_db   31 Dec 19:15   90%   90MiB    60MiB",
        ]
        assert cluster.sent("GET /swarmlet/peaks")[-1].query["services"] == name


def test_stats_of_two_days_has_a_row_for_each_local_hour_and_in_json_for_each_five_minutes(
    cluster, cli
):
    for minutes, mebibytes in ((0, 1), (35, 300), (47 * 60 + 25, 1)):
        skip_time(cluster, minutes * 60)
        use(cluster, "host", mebibytes)
        cluster.sleep(25)
    with time_zone("Asia/Kolkata"):
        lines = cli("stats", "--since", "48h", "n1").out.splitlines()
        rows = cli("stats", "--since", "48h", "--format", "json", "n1").out.splitlines()
    assert lines[1:3] == [
        "node n1   1 Jan 05:30   1% / 400%     1MiB / 8GiB",
        "node n1   1 Jan 06:00   300% / 400%   300MiB / 8GiB",
    ]
    assert (len(lines), len(rows)) == (1 + 49, 577)
    spike = json.loads(rows[7])
    assert (spike["Time"], spike["MemoryBytes"]) == ("2030-01-01T06:05:00+05:30", str(300 * MIB))


def test_a_node_that_does_not_answer_is_named_and_fails_the_command(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.machines["n2"].power_off()
    cluster.sleep(30)
    done = cluster.run("stats", "--since", "1h")
    assert (done.status, len(done.out.splitlines())) == (1, 2)
    assert f"n2 is not included: node {cluster.get('/nodes/n2')['ID']} is down" in done.err
    assert "n2 did not answer" in cluster.run("stats", "--since", "1h", "n2").err


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("--since 1h shop_bd", 3, "called shop_bd has peaks in this period"),
        ("--since night", 2, "is not a time"),
        ("--since 1h --until 2h", 2, "--since is after --until"),
        ("--since 100h --until 50h", 2, "peaks are kept for two days"),
    ],
)
def test_invalid_arguments_of_stats_get_one_clear_error(cli, words, status, message):
    done = cli("stats", *words.split())
    assert (done.status, done.out) == (status, "")
    assert message in done.err


def test_stats_since_explains_that_an_older_manager_keeps_no_peaks(cluster, cli):
    cluster.script("GET /swarmlet/peaks", (404, {"message": "page not found"}))
    done = cli("stats", "--since", "1h")
    assert done.status != 0
    assert "older release of swarmlet, which keeps no peaks" in done.err


def test_the_time_before_a_node_joined_is_not_reported_as_missing_records(make_cluster):
    def gaps(since):
        errors = cluster.ok("stats", "--since", since).err
        return errors.partition("n2 has recorded nothing: 31 Dec ")[2].strip()

    cluster = make_cluster(spare=1)
    cluster.sleep(15)
    skip_time(cluster, 600)
    wait(cluster.world.operator.join, cluster.machines["n2"], "Worker")
    cluster.sleep(25)
    assert gaps("19:00") == ""
    skip_time(cluster, 900)
    cluster.sleep(25)
    assert gaps("19:00") == "19:15 to 19:25"
    assert gaps("19:20") == "19:20 to 19:25"


def test_the_temporary_services_of_setup_are_not_listed(cluster, cli):
    for name in ("swarmlet-traffic-check-q3x0f8c1a2", "shop_db"):
        start(cluster, name=name)
        use(cluster, cluster.machines["n1"].engine.running(name)[0]["Id"], 1)
    cluster.sleep(25)
    assert cli("stats", "--since", "1h", "--format", "{{.Name}}").out.split() == ["n1", "shop_db"]
