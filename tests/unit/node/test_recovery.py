"""Whole daemons bring a lost cluster back by the routes of ``setup --restore``."""

from base64 import b64encode

import trio

from tests.sim.cluster.engine import read_writes
from tests.sim.cluster.keeper import BACKUPS, writer_spec
from tests.sim.cluster.users import service_spec
from tests.unit.node.scenario import SETTLED, join, scenario


async def backed_up(manager):
    """Run a database and a web server. Returns the request for their recovery, and the rows."""
    secret = {"Name": "backup", "Data": b64encode(b"RESTIC_PASSWORD=x").decode()}
    assert (await manager.call("POST", "/secrets/create", secret)).ok
    web = service_spec("web", "serves:1", Mode={"Replicated": {"Replicas": 3}})
    for spec in (writer_spec("db", "rows", BACKUPS), web):
        assert (await manager.call("POST", "/services/create", spec)).ok
    await trio.sleep(SETTLED)
    rows = read_writes(manager.engine.folder("rows"))
    assert (await manager.call("POST", "/swarmlet/volumes/rows/backup", {})).ok
    await trio.sleep(SETTLED)
    state = manager.process.node.state()()
    return {"Source": "prod.swarm", "State": state, "Taken": "2026-03-01T03:00:00Z"}, rows


async def status(machine):
    return (await machine.call("GET", "/swarmlet/recovery")).body


@scenario("", "", "")
async def test_a_recovery_goes_on_without_its_client_and_under_a_new_leader(old, x, y, z):
    request, rows = await backed_up(old)
    refusal = await x.call("POST", "/swarmlet/recovery/begin", request)
    assert "still runs" in refusal.body
    old.power_off()
    old.world.volumes.accounts["rows"].expected = set(rows)  # later ones may be in no backup

    found = (await x.call("POST", "/swarmlet/recovery/survey", request)).body
    assert [volume["Problem"] for volume in found["Volumes"]] == [""]
    assert (await x.call("POST", "/swarmlet/recovery/begin", request)).ok
    for machine in (y, z):
        assert (await join(machine, x, "Manager")).ok
    await trio.sleep(SETTLED)
    assert not any(m.engine.running(name) for m in (x, y, z) for name in ("db", "web"))

    assert (await y.call("POST", "/swarmlet/recovery/load")).ok
    x.power_off()
    await trio.sleep(12 * SETTLED)
    end = await status(y)
    assert (end["IsBusy"], end["Chores"], len(end["Loaded"])) == (False, [], 1)
    [home] = [machine for machine in (y, z) if machine.engine.running("db")]
    assert rows
    assert read_writes(home.engine.folder("rows"))[: len(rows)] == rows
    assert sum(len(machine.engine.running("web")) for machine in (y, z)) == 3
