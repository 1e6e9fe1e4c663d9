"""Whole daemons back their cluster up: under a new leader, and never once they are replaced."""

from base64 import b64encode

import trio

from tests.sim.cluster.keeper import writer_spec
from tests.unit.node.scenario import SETTLED, scenario, start

PATH = "/swarmlet/cluster-backups"
PLACE = "s3:https://s3.test/prod"
SECRET = b64encode(b"RESTIC_PASSWORD=x\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b").decode()


async def protect(manager):
    """Run a database, and back everything up each minute."""
    assert (await manager.call("POST", "/services/create", writer_spec("db", "rows", {}))).ok
    body = {"Place": PLACE, "Secret": SECRET, "Schedule": "* * * * *", "Keep": "2"}
    assert (await manager.call("POST", f"{PATH}/enable", body)).ok
    await trio.sleep(9 * SETTLED)


def writers(restic, kind):
    """The IDs of the clusters that have made a repository's snapshots, in their order."""
    tags = (tag for snapshot in restic.snapshots.values() for tag in snapshot["tags"])
    return [tag.partition(":")[2] for tag in tags if tag.startswith(f"{kind}:")]


async def problems(manager):
    return " ".join(p["Reason"] for p in (await manager.call("GET", "/swarmlet/problems")).body)


@scenario("Manager", "Manager")
async def test_a_new_leader_backs_up_a_secret_that_the_lost_leader_had_not_saved_yet(n1, n2):
    body = {"Place": PLACE, "Secret": SECRET}
    assert (await n2.call("POST", f"{PATH}/enable", body)).ok
    await trio.sleep(6 * SETTLED)
    assert (await n2.call("POST", "/secrets/create", {"Name": "key", "Data": "eQ=="})).ok
    n1.power_off()
    await trio.sleep(9 * SETTLED)
    request = {"Source": PLACE, "Secret": SECRET}
    assert (await n2.call("POST", "/swarmlet/recovery/survey", request)).body["Secrets"] == 1


@scenario("")
async def test_a_lost_manager_that_boots_after_the_recovery_saves_nothing(old, new):
    volumes = old.world.volumes
    await protect(old)
    old.power_off()
    del volumes.accounts["rows"]  # its checks allow only one cluster
    request = {"Source": PLACE, "Secret": SECRET}
    assert (await new.call("POST", "/swarmlet/recovery/begin", request)).ok
    await trio.sleep(SETTLED)
    assert (await new.call("POST", "/swarmlet/recovery/load")).ok
    await trio.sleep(3 * SETTLED)
    assert new.engine.running("db")
    new_id = (await new.call("GET", "/swarm")).body["ID"]

    new.power_off()  # so that whatever changes in the place is the old manager's work
    before = dict(volumes.state_restic.snapshots), dict(volumes.restic.snapshots)
    await start(old)
    await trio.sleep(12 * SETTLED)
    assert (volumes.state_restic.snapshots, volumes.restic.snapshots) == before
    assert (await problems(old)).count("has taken over its backups") == 2

    old.power_off()
    await start(new)
    await trio.sleep(12 * SETTLED)
    assert await problems(new) == ""
    assert writers(volumes.state_restic, "cluster")[-1] == new_id
    assert writers(volumes.restic, "by")[-1] == new_id


@scenario("Manager", "Manager")
async def test_managers_left_out_by_force_new_cluster_make_no_backups(n1, n2, n3):
    restic = n1.world.volumes.state_restic
    assert (await n1.call("POST", f"{PATH}/enable", {"Place": PLACE, "Secret": SECRET})).ok
    await trio.sleep(SETTLED)
    for machine in (n2, n3):
        machine.power_off()
    await trio.sleep(SETTLED)
    assert (await n1.call("POST", "/swarm/init", {"ForceNewCluster": True})).ok
    await trio.sleep(6 * SETTLED)
    assert writers(restic, "generation") == ["0", "1"]
    n1.power_off()
    for machine in (n2, n3):
        await start(machine)
    await trio.sleep(3 * SETTLED)
    assert (await n2.call("POST", f"{PATH}/now")).ok
    await trio.sleep(SETTLED)
    assert writers(restic, "generation") == ["0", "1"]
    assert "has taken over its backups" in await problems(n2)
