"""Stories of promotions, demotions and removals, and of managers that repair themselves."""

import trio
from msgspec.structs import replace
from swarmlet.model import causes
from swarmlet.model.objects import NodeCause

from tests.sim.cluster.story import story


async def corrupt_state(world, machine):
    """Create a secret, and change it in the memory of one manager."""
    await world.request("POST", "/secrets/create", {"Name": "key", "Data": "eA=="})
    secrets = machine.manager.replica._store.secrets
    (secret,) = await world.until(secrets.ordered)
    secrets.put(replace(secret, created_at=secret.created_at + 1))


@story(managers=3, breaks={"demote-without-counting": 6}, reaches=("demotion refused",))
async def test_a_demotion_that_would_cost_the_quorum_is_refused(world, n2, n3):
    n3.power_off()
    await world.until(lambda: n3.last_node_id in world.view.down_nodes())
    assert not await world.admin.set_role(n2, "worker")
    n3.power_on()


@story(workers=1, breaks={"report-role-at-once": 6})
async def test_a_promotion_is_reported_only_when_the_node_votes(world, n2):
    n2.disk.latency = 0.2
    assert await world.admin.set_role(n2, "manager")
    n2.disk.latency = 0.001


@story(managers=2, breaks={"delete-log": 3}, reaches=("log-set-aside",))
async def test_a_demoted_manager_keeps_its_log(world, n2):
    assert await world.admin.set_role(n2, "worker")


@story(managers=3, breaks={"empty-member-votes": 2})
async def test_a_manager_with_an_empty_log_does_not_vote_for_a_demoted_one(world, n1, n2, n3):
    n3.power_off()
    assert await world.admin.set_role(n3, "worker")
    assert await world.admin.set_role(n2, "worker")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.admin.set_role, n2, "manager")
        await world.until(lambda: n2.manager and n2.manager.takes_part, every=0.0005)
        with world.isolated(n1):
            assert not n2.manager.member.members()
            n3.power_on()  # it still counts n2 as a voter, and asks for its vote
            await world.until(lambda: n3.manager)
            await trio.sleep(5.0)


@story(managers=3, breaks={"repair-not-written-down": 8}, reaches=("manager-resyncing",))
async def test_a_manager_that_crashes_while_it_resyncs_its_state_finishes_later(world, n3):
    await corrupt_state(world, n3)
    await world.until_logged("manager-state-differs")
    await world.until(lambda: n3.node_id not in world.voters(), every=0.0005)
    await world.faults.crash(n3)
    assert not world.counts["log-set-aside"]


@story(managers=2)
async def test_two_managers_with_different_states_report_it_until_one_is_repaired(world, n2):
    await corrupt_state(world, n2)
    await world.until(
        lambda: causes.of_node(world.view.node(n2.node_id).status) is NodeCause.STATE_DIFFERS
    )


@story(workers=1, reaches=("node-removed",))
async def test_a_removed_node_can_join_again(world, n2):
    await world.admin.remove(n2)
    await world.until_logged("node-removed")
