"""Brings a cluster into the troubles that tests of many commands need."""

import trio

from tests.fakes.fake_engine import Refusal
from tests.sim.cluster.laptop.blocking import wait


def take_down(cluster, *names: str) -> None:
    """Cut the power of machines, and wait until the managers list their nodes as down."""
    ids = {cluster.machines[name].node_id for name in names}
    for name in names:
        cluster.machines[name].power_off()
    cluster.until(lambda: ids <= set(cluster.world.view.down_nodes()))


def silence(cluster, name: str) -> None:
    """Close a node's port for all others. It stays ready, since it calls the leader itself."""
    cluster.world.network.closed_ports |= {(other, name) for other in cluster.machines}
    cluster.world.network.changed()


def lose_quorum(cluster) -> None:
    """Leave n1 alone, of two managers."""
    cluster.machines["n2"].power_off()
    cluster.until(lambda: not cluster.world.leader())


def restart_daemon(cluster, name: str = "n1") -> None:
    machine = cluster.machines[name]
    machine.kill()
    cluster.until(lambda: machine.is_up)


def recover_on_n2(cluster, *, is_rehearsal: bool = False) -> None:
    """Lose the only node, and load its state into a spare machine, as ``setup --restore`` does."""
    begin_recovery_on_n2(cluster, is_rehearsal=is_rehearsal)
    answer = wait(cluster.machines["n2"].call, "POST", "/swarmlet/recovery/load")
    assert answer.ok, answer


def begin_recovery_on_n2(cluster, *, is_rehearsal: bool = False) -> None:
    """The first half of :func:`recover_on_n2`: the state is back, and all services are stopped."""
    saved = cluster.get("/swarmlet/backup") | {"Source": "a.swarm", "Taken": "2030-01-01T00:00:00Z"}
    cluster.machines["n1"].power_off()
    body = saved | {"Rehearsal": is_rehearsal}
    answer = wait(cluster.machines["n2"].call, "POST", "/swarmlet/recovery/begin", body)
    assert answer.ok, answer


def refusing(engine, calls: str, message: str):
    """A block in which an engine fails the matching calls that the daemon passes on."""

    def refuse() -> None:
        raise Refusal(500, message)

    return engine.fault(calls, refuse)


def crash_for(cluster, image: str, seconds: float) -> None:
    """Let the containers of an image crash that are created in the next seconds."""
    engines = [machine.engine for machine in cluster.machines.values()]

    async def recover() -> None:
        await trio.sleep(seconds)
        for engine in engines:
            del engine.programs[image]

    for engine in engines:
        engine.programs[image] = "crashes"
    cluster.world.nursery.start_soon(recover)


def crash_after(cluster, image: str, seconds: int) -> None:
    """Let each container of an image crash when it has run for some seconds."""

    async def watch() -> None:
        while True:
            await trio.sleep(1)
            for engine in (machine.engine for machine in cluster.machines.values()):
                for container in engine.running():
                    has_run_for = trio.current_time() - container["RunsSince"]
                    if container["Image"] == image and has_run_for >= seconds:
                        engine.end(container["Id"], 1)

    cluster.world.nursery.start_soon(watch)
