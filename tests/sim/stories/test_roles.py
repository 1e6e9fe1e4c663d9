"""Stories of promotions and demotions."""

from tests.sim.cluster.story import story


@story(managers=3, breaks={"demote-without-counting": 6}, reaches=("demotion refused",))
async def test_a_demotion_that_would_cost_the_quorum_is_refused(world, n2, n3):
    n3.power_off()
    await world.until(lambda: n3.last_node_id in world.view.down_nodes())
    assert not await world.admin.set_role(n2, "worker")
    n3.power_on()
