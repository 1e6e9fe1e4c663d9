"""How a node's agent keeps its session while its engine is slow."""

from unittest import mock

import trio
from msgspec.structs import replace
from swarmlet.agent.description import describe_node
from swarmlet.agent.session import DESCRIBE_AGAIN

from tests.unit.node.scenario import SETTLED, local_state, scenario

ENGINE_DELAY = 12


async def describe_slowly(engine):
    await trio.sleep(ENGINE_DELAY)
    return replace(await describe_node(engine), hostname="renamed")


@scenario("Worker")
async def test_a_node_that_reconnects_stays_ready_while_its_engine_is_slow(manager, worker):
    """The engine's late answer still reaches the leader."""
    await trio.sleep(SETTLED)
    path = f"/nodes/{local_state(worker).node_id}"
    with mock.patch("swarmlet.node.agent.describe_node", describe_slowly):
        worker.membership.agent.session.reregister()
        for _ in range(2 * int(DESCRIBE_AGAIN + ENGINE_DELAY)):
            await trio.sleep(1)
            node = (await manager.call("GET", path)).body
            assert node["Status"]["State"] == "ready"
    assert node["Description"]["Hostname"] == "renamed"


@scenario("Worker")
async def test_tries_to_reconnect_do_not_pile_up_questions_at_a_slow_engine(manager, worker):
    await trio.sleep(SETTLED)
    with mock.patch("swarmlet.node.agent.describe_node", side_effect=describe_slowly) as asked:
        for _ in range(ENGINE_DELAY):
            worker.membership.agent.session.reregister()
            await trio.sleep(1)
    assert asked.call_count <= 2  # the manager describes itself too
