"""Runs each fault and administrator's action once, since the suite's few seeds miss some."""

from contextlib import asynccontextmanager
from itertools import chain

import trio

from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec
from tests.sim.cluster.world import ACTIONS, FAULTS


@asynccontextmanager
async def database_with_operator(world):
    """Start a database, and an operator who does what the nodes' error messages advise."""
    await world.create(service_spec("db", "serves:1"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.operator.run)
        yield
        nursery.cancel_scope.cancel()


@story(managers=3)
async def test_the_cluster_recovers_from_each_fault_alone(world):
    async with database_with_operator(world):
        # The node of a lost disk stays a voter until the operator tidies up, at the end.
        for name in sorted(dict.fromkeys(chain(*FAULTS)), key=lambda name: name == "lost_disk"):
            await world.until(world.is_settled)
            await world.writers._add_secret()
            world.faults.take_snapshot()
            await world.writers._write()
            await world.faults._inject(getattr(world.faults, name))


@story(managers=2, workers=1)
async def test_the_cluster_follows_each_action_of_the_administrator(world, n2):
    async with database_with_operator(world):
        for name in dict.fromkeys(chain(*ACTIONS)):
            await getattr(world.admin, name)(n2)
            await world.writers._write()
            await world.until(world.is_settled)
