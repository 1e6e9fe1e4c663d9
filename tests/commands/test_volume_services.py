"""A move or a restore ends when the volume's services run again."""

from math import inf
from pathlib import Path

import pytest
from swarmlet.cli.service import comeback

from tests.sim.cluster.keeper import BACKUPS, writer_spec
from tests.sim.cluster.laptop.blocking import wait

MOVE = ("volume", "move", "data", "n2")
RESTORE = ("volume", "restore", "--yes", "data")
UPLOAD = ("volume", "restore", "--yes", "--upload", "files", "data")


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster(workers=1)
    wait(cluster.world.keeper.create_password)
    cluster.ok("node", "update", "--availability", "pause", "n2")
    cluster.create(writer_spec("db", "data", BACKUPS | {"swarmlet.volumes.policy": "move"}))
    cluster.sleep(5)
    cluster.ok("node", "update", "--availability", "active", "n2")
    cluster.ok("volume", "backup", "data")
    Path("files").mkdir()
    Path("files/rows").write_text("1")
    return cluster


def replicas(cluster):
    return cluster.ok("service", "ls", "--format", "{{.Replicas}}").out.strip()


@pytest.mark.parametrize("command", [MOVE, RESTORE, UPLOAD], ids=["move", "restore", "upload"])
def test_the_service_runs_when_the_command_ends(cluster, command):
    result = cluster.ok(*command)
    assert replicas(cluster) == "1/1"
    assert "service db runs again" in result.err


def test_a_move_does_not_wait_for_a_service_that_the_volumes_writer_keeps_out(cluster, monkeypatch):
    monkeypatch.setattr(comeback, "_PATIENCE", inf)
    cluster.world.registry.push("db:17")
    cluster.ok("node", "update", "--availability", "pause", "n2")

    def deploy(name):
        service = "{image: 'db:17', restart: always, volumes: ['rows:/data']}"
        Path("compose.yml").write_text(f"services: {{{name}: {service}}}\nvolumes: {{rows: {{}}}}")
        cluster.ok("compose", "-p", "shop", "up", "-d")

    deploy("redis")
    cluster.ok("service", "stop", "shop_redis")
    deploy("valkey")
    cluster.ok("service", "start", "--detach", "shop_redis")
    cluster.ok("node", "update", "--availability", "active", "n2")
    said = cluster.ok("volume", "move", "shop_rows", "n2").err
    assert "service shop_valkey runs again" in said
    assert "service shop_redis does not run yet" in said


@pytest.mark.parametrize("timeout", [(), ("--timeout", "15s")], ids=["no-timeout", "timeout"])
def test_a_service_that_does_not_run_with_the_restored_data_is_a_warning(cluster, timeout):
    cluster.ok("service", "update", "--detach", "--constraint-add", "node.labels.x==y", "db")
    cluster.sleep(10)
    result = cluster.ok(*RESTORE, *timeout)
    assert "data: restored on node n1" in result.out
    assert "service db does not run yet: " in result.err
    assert "swarmlet service why db" in result.err


def test_a_stopped_service_is_not_waited_for(cluster):
    cluster.ok("service", "stop", "db")
    assert "service db" not in cluster.ok(*RESTORE).err


def test_a_wait_that_cannot_read_the_services_says_so(cluster):
    cluster.script("GET /swarmlet/volumes", (500, {"message": "broken"}))
    assert "not known whether the services run again: broken" in cluster.ok(*MOVE).err
