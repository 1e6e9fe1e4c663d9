"""The commands for the volumes of all nodes."""

from pathlib import Path

import pytest
from swarmlet.features.volumes.node import verification

from tests.sim.cluster.keeper import BACKUPS, writer_spec
from tests.sim.cluster.laptop.blocking import wait


def test_a_failed_verification_shows_its_commands_output_as_plain_text(cluster, cli, monkeypatch):
    monkeypatch.setattr(verification, "START_TIME", 2.0)
    wait(cluster.world.keeper.create_password)
    cluster.create(writer_spec("db", "data", BACKUPS | {"swarmlet.backup.verify-command": "x"}))
    cluster.sleep(2)
    cluster.ok("volume", "backup", "data")
    engine = cluster.machines["n1"].engine
    engine.exit_code = 1
    engine.exec_output = b"\x1b[31mone\x1b]0;title\x07\n\n  two\x08\n"
    result = cli("volume", "verify", "data")
    assert result.status == 1
    assert "  why:  one / two\n" in result.err


@pytest.fixture
def backed_up(cluster):
    wait(cluster.world.keeper.create_password)
    cluster.create(writer_spec("db", "data", BACKUPS))
    cluster.sleep(2)
    cluster.ok("volume", "backup", "data")
    cluster.sleep(2)


@pytest.mark.usefixtures("backed_up")
@pytest.mark.parametrize(
    ("options", "error"),
    [
        (("--at=",), "--at is empty"),
        (("--at=1431",), "is not a time"),
        (("--at=noon",), "is not a time"),
        (("--at=2099-01-01 14:31:07",), "not in the past"),
        (("--at=1s", "--backup=tuesday"), "--at does not go with --backup"),
        (("--at=1s",), "no backup of volume data has a database's log"),
        (("--at=yesterday 14:31:07", "--as=old"), "no backup of volume data has a database's log"),
    ],
)
def test_a_restore_to_an_unavailable_point_in_time_fails_and_replaces_no_task(
    cluster, cli, options, error
):
    tasks = [task["ID"] for task in cluster.get("/tasks")]
    result = cli("volume", "restore", "--yes", *options, "data")
    assert result.status
    assert error in result.err
    assert [task["ID"] for task in cluster.get("/tasks")] == tasks


@pytest.mark.usefixtures("backed_up")
def test_restore_with_at_is_refused_if_an_older_manager_would_ignore_the_time(cluster, cli):
    listing = cluster.get("/swarmlet/volumes/data/backups")
    del listing["Spans"]
    cluster.script("GET /swarmlet/volumes/data/backups", (200, listing))
    assert "has no --at" in cli("volume", "restore", "--yes", "--at=1s", "data").err
    assert not cluster.sent("POST /swarmlet/volumes/data/restore")


def test_a_backup_setting_that_ends_the_default_policy_move_gets_a_warning(make_cluster):
    cluster = make_cluster(workers=1)

    def warns(settings):
        Path("app.yml").write_text(
            "services: {db: {image: 'serves:1', volumes: ['data:/data'], "
            f"deploy: {{x-swarmlet: {{{settings}}}}}}}}}\nvolumes: {{data: {{}}}}"
        )
        said = cluster.ok("stack", "deploy", "-c", "app.yml", "app").err
        return "a drain stops app_db instead of moving it" in said

    assert not warns("")
    assert warns("backup: {command: dump}")
    assert not warns("backup: {command: dump}, volumes: {policy: stay}")
    assert not warns("backup: {command: dump}, volumes: {policy: move}")
