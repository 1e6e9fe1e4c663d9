"""``stats``: the table of the tasks' usage."""

import pytest

from tests.commands.outages import lose_quorum
from tests.commands.service.helpers import create, start, tasks
from tests.sim.cluster.load import Load

MIB = 1 << 20


def give_load(cluster, task, thousandths):
    engine = cluster.machines["n1"].engine
    load = Load(cpu=thousandths * 10**6, memory=3 * MIB, received=2048, written=4096)
    engine.loads[engine.of(task["ID"])["Id"]] = load
    return load


@pytest.fixture
def busy(cluster):
    """Two tasks have a load, web.2 has no figures, and one has failed. Returns web.1's load."""
    start(cluster, "--replicas 2 --limit-memory 64m --label com.docker.stack.namespace=shop")
    start(cluster, "--mode global", name="worker")
    create(cluster, "--restart-condition none", name="broken", image="crashes:1")
    give_load(cluster, *tasks(cluster, "worker"), 400)
    load = give_load(cluster, tasks(cluster)[0], 15)
    cluster.sleep(25)
    return load


def test_stats_sorts_tasks_by_cpu_usage(cli, busy):
    assert cli("stats", "--no-stream").out.splitlines() == [
        "TASK        NODE   CPU     MEMORY         NET IN / OUT    READ / WRITTEN   PIDS",
        "worker.n1   n1     40.0%   3MiB           2KiB/s / 0B/s   0B/s / 4KiB/s    1",
        "web.1       n1     1.5%    3MiB / 64MiB   2KiB/s / 0B/s   0B/s / 4KiB/s    1",
        "web.2       n1     -       -              -               -                -",
    ]


def test_stats_prints_a_table_for_each_sample(cluster, busy):
    command = cluster.start("stats", "--format", "{{.Name}} {{.CPUPerc}}")
    assert cluster.until(lambda: command.out).startswith("worker.n1 40.0%\nweb.1 1.5%\nweb.2 -\n")
    cluster.delete("/services/worker")
    busy.change(cpu=10**9)
    cluster.sleep(15)
    assert command.out.endswith("web.1 100.0%\nweb.2 -\n" * 2)


def test_stats_warns_when_the_managers_lose_their_quorum(make_cluster):
    cluster = make_cluster(managers=2)
    command = cluster.start("stats")
    cluster.until(lambda: command.out)
    assert "may be old" not in command.err
    lose_quorum(cluster)
    cluster.until(lambda: "warning: this may be old: the swarm has no leader" in command.err)


def test_stats_filters_by_service_stack_or_task(cluster, cli, busy):
    def shown(name):
        return cli("stats", "--no-stream", "--format", "{{.Name}}", name).out.splitlines()

    [worker] = tasks(cluster, "worker")
    assert shown("web") == shown("shop") == ["web.1", "web.2"]
    assert shown("web.2") == ["web.2"]
    assert shown(worker["ID"]) == shown(worker["ServiceID"]) == ["worker.n1"]


def test_stats_fails_for_an_unknown_name(cli):
    result = cli("stats", "--no-stream", "wbe")
    assert result.status == 3
    assert "wbe has no tasks" in result.err


def test_stats_says_how_it_ends_if_its_output_is_a_pipe(cluster, cli):
    command = cluster.start("stats")
    cluster.until(lambda: command.out)
    assert "add --no-stream" in command.err
    assert cli("stats", "--no-stream").err == ""
