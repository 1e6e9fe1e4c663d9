"""A user who takes data to another processor architecture is told so."""

from tests.sim.cluster.keeper import BACKUPS, writer_spec
from tests.sim.cluster.laptop.blocking import wait

WARNING = "the data was written on amd64, and node n2 is arm64"


def test_a_move_warns_and_so_does_a_later_restore_of_a_backup_from_before_it(make_cluster):
    cluster = make_cluster(spare=1)
    wait(cluster.world.keeper.create_password)
    cluster.create(writer_spec("db", "data", BACKUPS | {"swarmlet.volumes.policy": "move"}))
    cluster.sleep(5)
    cluster.ok("volume", "backup", "data")
    cluster.machines["n2"].engine.settings["Architecture"] = "aarch64"
    wait(cluster.world.operator.join, cluster.machines["n2"], "Worker")
    cluster.until(cluster.world.is_settled)
    assert WARNING in cluster.ok("volume", "move", "data", "n2").err
    assert WARNING in cluster.ok("volume", "restore", "--yes", "data").out
    cluster.ok("volume", "backup", "data")
    assert "written on" not in cluster.ok("volume", "restore", "--yes", "data").out
