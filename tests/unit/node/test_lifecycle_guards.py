"""Init, join, restore and leave are refused where they would destroy or split a cluster."""

import json
from unittest import mock

import pytest
import trio
from swarmlet.api.backend import JoinRequest
from swarmlet.errors import Damaged, DiskFailed, FailedPrecondition, InvalidInput
from swarmlet.manager.membership import FIRST_SESSION_WITHIN
from swarmlet.model.encryption import LABEL
from swarmlet.net.kernel.wireguard import WireGuard
from swarmlet.node import addresses, lifecycle
from swarmlet.node import join as joining
from swarmlet.node.membership import Membership
from swarmlet.node.reachability import ReachabilityProbe
from swarmlet.node.state_dir import StateDir
from swarmlet.node.transport import NodeTransport
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.security.identity import IdentityFiles

from tests.sim.cluster.edges import PROCESS, returning
from tests.sim.cluster.users import service_spec
from tests.unit.node.scenario import SETTLED, join, local_state, scenario, start, update

FORCE = {"ForceNewCluster": True}


async def cluster_id(manager):
    return (await manager.call("GET", "/swarm")).body["ID"]


async def restore(machine, manager, *, force):
    body = {"State": manager.process.node.state()(), "Force": force}
    return await machine.call("POST", "/swarmlet/restore", body)


async def halt(manager, reason, **fields):
    await manager.stop_daemon()
    file = manager.disk.root / "node.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"halted": reason} | fields))
    await start(manager)


@scenario("Worker")
async def test_a_member_cannot_init_join_or_restore(manager, worker):
    before = await cluster_id(manager), worker.node_id
    for member in (manager, worker):
        for answer in (
            await member.call("POST", "/swarm/init", {}),
            await join(member, manager),
            await restore(member, manager, force=True),
        ):
            assert "already part of a swarm" in answer.body
    assert (await cluster_id(manager), worker.node_id) == before


@scenario("")
async def test_a_backup_of_a_running_cluster_is_restored_only_by_force(manager, other):
    assert "still runs" in (await restore(other, manager, force=False)).body
    assert (await restore(other, manager, force=True)).ok


@scenario("")
async def test_a_machine_outside_any_cluster_cannot_leave_but_can_force_an_init(manager, other):
    assert "not part of a swarm" in (await other.call("POST", "/swarm/leave")).body
    assert (await other.call("POST", "/swarm/init", FORCE)).ok
    assert await cluster_id(other) != await cluster_id(manager)


@scenario("")
async def test_init_waits_for_a_slow_machine_and_does_not_blame_its_address(manager, other):
    wait_ready = Membership.wait_ready
    delays = [600, 30]

    async def slowly(membership):
        await trio.sleep(delays.pop(0) if delays else 0)
        await wait_ready(membership)

    with mock.patch.object(Membership, "wait_ready", slowly):
        refusal = await other.call("POST", "/swarm/init", {})
        assert "did not answer at 127.0.0.1:2377" in refusal.body
        assert "--advertise-addr" not in refusal.body
        assert (await other.call("POST", "/swarm/init", {})).ok


@scenario("")
async def test_a_machine_does_not_join_with_an_ipv6_address(manager, other):
    token = (await manager.call("GET", "/swarm")).body["JoinTokens"]["Worker"]
    body = {"JoinToken": token, "RemoteAddrs": [manager.address], "AdvertiseAddr": "[::1]:2377"}
    await manager.stop_daemon()  # the refusal needs no manager
    assert (
        "would join with the IPv6 address" in (await other.call("POST", "/swarm/join", body)).body
    )


@scenario("")
async def test_a_machine_with_only_ipv6_can_neither_init_nor_join(manager, other):
    async def interfaces(_commands, *, version):
        return [addresses.Interface("eth0", ("any",))] if version == 6 else []

    with mock.patch.multiple(
        addresses, list_interfaces=interfaces, has_default_route=lambda: False
    ):
        for answer in (await other.call("POST", "/swarm/init", {}), await join(other, manager)):
            assert "only IPv6 addresses" in answer.body
    assert local_state(other).state == "inactive"


@scenario("")
async def test_a_machine_without_wireguard_can_neither_init_nor_join_an_encrypted_cluster(
    manager, other
):
    labels = {"Labels": {LABEL.name: "true"}}
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok
    with mock.patch.object(WireGuard, "unsupported_reason", returning("install it")):
        refused = await manager.call("POST", "/swarm/init", {"Spec": labels})
    assert "--encrypt needs WireGuard" in refused.body
    assert (await manager.call("POST", "/swarm/init", {"Spec": labels})).ok
    with mock.patch.object(WireGuard, "unsupported_reason", returning("install it")):
        assert "has no WireGuard" in (await join(other, manager)).body
    assert len((await manager.call("GET", "/nodes")).body) == 1
    assert (await join(other, manager)).ok


@scenario("")
async def test_a_join_that_times_out_returns_an_error_and_continues_in_the_background(
    manager, other
):
    network, join_cluster = other.world.network, joining.join_cluster

    async def join_and_lose_the_network(*arguments, **options):
        admission = await join_cluster(*arguments, **options)
        network.cuts.add((other.name, manager.name))
        network.changed()
        return admission

    with mock.patch.object(joining, "join_cluster", join_and_lose_the_network):
        assert "Timeout was reached before node joined" in (await join(other, manager)).body
    await trio.sleep(2 * FIRST_SESSION_WITHIN)
    network.cuts.clear()
    network.changed()
    await trio.sleep(3 * SETTLED)
    assert (await manager.call("GET", f"/nodes/{other.node_id}")).body["Status"]["State"] == "ready"


async def node_count(manager):
    return len((await manager.call("GET", "/nodes")).body)


@scenario("")
async def test_a_join_that_fails_after_its_admission_changes_nothing(manager, other):
    files = set(other.disk.root.rglob("*"))
    long_ago = mock.patch.object(lifecycle, "ca", mock.Mock(validity=lambda _: (0, 1)))
    for role in ("Worker", "Manager"):
        for fault, message in (
            (long_ago, "clock"),
            (mock.patch.object(IdentityFiles, "save", side_effect=DiskFailed("full")), "full"),
            (mock.patch.object(Membership, "run", side_effect=InvalidInput("taken")), "taken"),
        ):
            with fault:
                assert message in (await join(other, manager, role)).body
            assert (await node_count(manager), set(other.disk.root.rglob("*"))) == (1, files)
    assert (await join(other, manager, "Manager")).ok


@scenario("")
async def test_a_join_that_is_cancelled_after_its_admission_changes_nothing(manager, other):
    files = set(other.disk.root.rglob("*"))
    token = (await manager.call("GET", "/swarm")).body["JoinTokens"]["Worker"]
    request = JoinRequest(remote_addrs=(manager.address,), token=token)

    async def give_up(*_, **__):
        scope.cancel()
        await trio.sleep_forever()

    with mock.patch.object(Membership, "run", give_up), trio.CancelScope() as scope:
        running = PROCESS.set(other.process)
        await other.process.node.lifecycle.join(request)
    PROCESS.reset(running)
    assert (await node_count(manager), set(other.disk.root.rglob("*"))) == (1, files)


@scenario("")
async def test_the_manager_removes_a_node_whose_join_failed_without_a_withdrawal(manager, other):
    """Machines before 0.4 do not withdraw, and no machine can if the answer is lost."""
    full = mock.patch.object(IdentityFiles, "save", side_effect=DiskFailed("full"))
    for joins_again in (False, True):
        with full, mock.patch.object(joining, "withdraw", returning(None)):
            assert not (await join(other, manager, "Manager")).ok
        assert await node_count(manager) == 2
        assert not joins_again or (await join(other, manager)).ok
        await trio.sleep(FIRST_SESSION_WITHIN + SETTLED)
        assert await node_count(manager) == 1 + joins_again


@scenario("")
async def test_a_node_that_answers_is_not_removed_while_it_waits_for_its_first_session(
    manager, other
):
    with mock.patch.object(NodeTransport, "dial_agent", side_effect=ConnectionLost("no")):
        assert "Timeout was reached" in (await join(other, manager)).body
        await trio.sleep(2 * FIRST_SESSION_WITHIN)
    assert await node_count(manager) == 2


@scenario("")
async def test_a_join_is_undone_if_the_overlay_network_reaches_no_manager(manager, other):
    failure = FailedPrecondition("no path to a manager")
    with mock.patch.object(ReachabilityProbe, "join_failure", returning(failure)):
        assert "no path to a manager" in (await join(other, manager)).body
    assert local_state(other).state == "inactive"
    assert len((await manager.call("GET", "/nodes")).body) == 1
    assert (await join(other, manager)).ok


@scenario()
async def test_a_forced_cluster_keeps_its_address_pools(manager):
    body = FORCE | {"DefaultAddrPool": ["10.9.0.0/16"], "SubnetSize": 24}
    assert "keeps its address pools" in (await manager.call("POST", "/swarm/init", body)).body


@scenario()
async def test_the_last_manager_leaves_only_by_force(manager):
    assert "erases all current state" in (await manager.call("POST", "/swarm/leave")).body
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok


@scenario("Worker")
async def test_a_worker_with_the_only_data_of_a_volume_leaves_only_by_force(manager, worker):
    spec = service_spec(
        "db",
        "serves:1",
        container={"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]},
        template={"Placement": {"Constraints": ["node.role==worker"]}},
        Labels={"swarmlet.volumes.policy": "stay"},
    )
    await manager.call("POST", "/services/create", spec)
    await trio.sleep(SETTLED)
    assert "has volume data" in (await worker.call("POST", "/swarm/leave")).body
    assert worker.engine.running("db")
    assert (await worker.call("POST", "/swarm/leave?force=1")).ok


@scenario()
async def test_a_stopped_manager_deletes_its_state_only_by_force(manager):
    await halt(manager, "it was rolled back")
    assert "to delete its state" in (await manager.call("POST", "/swarm/leave")).body
    assert any((manager.disk.root / "raft").iterdir())


@scenario()
async def test_a_manager_without_state_cannot_force_a_new_cluster(manager):
    await halt(manager, "any words", halted_without_state=True)
    assert "has stopped: any words" in (await manager.call("POST", "/swarm/init", FORCE)).body


@scenario()
async def test_a_manager_that_an_older_release_halted_without_state_cannot_force_a_new_cluster(
    manager,
):
    reason = "its state directory was replaced by a copy without the cluster's state"
    await halt(manager, reason)
    assert reason in (await manager.call("POST", "/swarm/init", FORCE)).body


@scenario()
async def test_an_unlock_that_finds_a_damaged_log_advises_leave_force(manager):
    await update(manager, "/swarm", EncryptionConfig={"AutoLockManagers": True})
    await trio.sleep(SETTLED)
    key = (await manager.call("GET", "/swarm/unlockkey")).body
    await manager.stop_daemon()
    await start(manager)
    damage = mock.patch.object(StateDir, "load_identity", side_effect=Damaged("bad", advice="join"))
    with damage, pytest.raises(Damaged) as refusal:
        await manager.process.node.lifecycle.unlock(key["UnlockKey"])
    assert "first run swarmlet leave --force" in refusal.value.advice
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok


@scenario()
async def test_a_locked_manager_forces_no_new_cluster_and_leaves_only_by_force(manager):
    key = {"UnlockKey": "SWMKEY-1-" + "k" * 42 + "A"}
    assert "not locked" in (await manager.call("POST", "/swarm/unlock", key)).body
    await update(manager, "/swarm", EncryptionConfig={"AutoLockManagers": True})
    await trio.sleep(SETTLED)
    await manager.stop_daemon()
    await start(manager)
    assert "needs to be unlocked" in (await manager.call("POST", "/swarm/init", FORCE)).body
    assert not (await manager.call("POST", "/swarm/leave")).ok
    assert local_state(manager).state == "locked"
    assert (await manager.call("POST", "/swarm/leave?force=1")).ok
    assert local_state(manager).state == "inactive"
