"""The commands for the volumes of all nodes."""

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
