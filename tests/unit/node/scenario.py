"""Runs a test on the machines of the simulated cluster, without its random users and faults."""

import inspect

import trio

from tests.sim.cluster.edges import simulated_edges
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.world import World

#: Seconds of virtual time in which a cluster completes any change.
SETTLED = 10.0


def scenario(*roles):
    """Turn ``async def test(n1, n2, ...)`` into a test that pytest can run.

    n1 is the first manager. Each role adds a machine: "Manager", "Worker", or "" for no member.
    """

    def decorate(script):
        def test(tmp_path):
            world = World(0, tmp_path, seconds=0, nodes=1 + len(roles))
            with simulated_edges(world), replaced(world.volumes.replacements()):
                trio.run(_run, world, roles, script, clock=world.clock)
            assert world.checks.failure is None, world.checks.failure

        return test

    return decorate


async def _run(world, roles, script):
    first, *others = machines = list(world.machines.values())
    try:
        async with trio.open_nursery() as world.nursery:
            for machine in machines:
                world.nursery.start_soon(machine.supervise)
            await trio.sleep(0.1)
            assert (await first.call("POST", "/swarm/init", {})).ok
            for machine, role in zip(others, roles, strict=True):
                if role:
                    assert (await join(machine, first, role)).ok
            world.checks.wiping.update(machines)  # a test may make any of them leave
            with trio.fail_after(600):
                await script(*machines[: len(inspect.signature(script).parameters)])
            world.stop()
    finally:
        world.has_ended = True


async def join(machine, manager, role="Worker"):
    token = (await manager.call("GET", "/swarm")).body["JoinTokens"][role]
    body = {"JoinToken": token, "RemoteAddrs": [manager.address]}
    return await machine.call("POST", "/swarm/join", body)


async def update(manager, path, **changes):
    """Change fields in the spec of the cluster or of a node."""
    stored = (await manager.call("GET", path)).body
    target = f"{path}/update?version={stored['Version']['Index']}"
    return await manager.call("POST", target, stored["Spec"] | changes)


def local_state(machine):
    return machine.process.node.local_state()


async def start(machine):
    """Start a machine's stopped daemon, and wait until it serves."""
    machine.power_on()
    await trio.sleep(SETTLED)
