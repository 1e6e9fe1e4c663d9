"""The owner of the applications that the observer calls, in random runs (promise 21).

In a run with faults it also breaks them, in ways that last. Else it does planned work.
"""

import trio

from tests.sim.cluster.observer import NEW_LEADER, PATIENCE, PROMISE, RECEIVER, Observer
from tests.sim.cluster.users import SECOND, service_spec

SERVERS, JOB, PERIOD = ("shop", "mail"), "dump", 15

#: The versions that do not work, by whether they are a job's.
BROKEN = {False: ("crashes:1", "deaf:1", "completes:1"), True: ("crashes:1", "serves:1")}


class Owner:
    def __init__(self, world, *, is_calm: bool) -> None:
        self.world, self.is_calm = world, is_calm
        self.observer = Observer(world, SERVERS, {JOB: PERIOD})
        self._watching = trio.CancelScope()

    def _specs(self) -> list[dict]:
        rng, job = self.world.rng, {"Mode": {"ReplicatedJob": {}}}
        schedule = {"swarmlet.schedule": f"@every {PERIOD}s"}
        specs = [service_spec(JOB, "completes:1", Labels=schedule, **job)]
        for port, name in enumerate(SERVERS, 8100):
            update = {
                "Order": rng.choice(("stop-first", "start-first")),
                "FailureAction": rng.choice(("pause", "pause", "continue", "rollback")),
                "Parallelism": rng.randint(0, 1),
                "Monitor": 3 * SECOND,
            }
            restart = {"RestartPolicy": {"Condition": rng.choice(("any", "on-failure"))}}
            ports = {"Ports": [{"PublishedPort": port, "TargetPort": 80}]}
            more = {"template": restart, "UpdateConfig": update, "EndpointSpec": ports}
            specs.append(service_spec(name, "serves:1", rng.randint(1, 3), **more))
        return specs

    async def watch(self) -> None:
        """Run the observer, and create all again that the cluster forgets with a lost state."""
        wanted = [("/swarmlet/receivers/create", RECEIVER)]
        wanted += (("/services/create", spec) for spec in self._specs())
        with self._watching:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.observer.watch)
                era = None
                while True:
                    era, is_new = self.world.era, era != self.world.era
                    for path, body in wanted if is_new else ():
                        await self._insist("POST", path, body, also=409)
                        self.observer.begin_anew()
                    await trio.sleep(2.0)

    async def _insist(self, method: str, path: str, body: object = None, *, also: int) -> None:
        while not (answer := await self.world.call(method, path, body)).ok:
            if answer.status == also:
                return
            self.world.checks.require(answer.status != 400, 8, f"{path} is refused: {answer}")
            await trio.sleep(1.0)

    async def run(self) -> None:
        while True:
            await self.world.pause(10.0)
            await (self._do_planned_work() if self.is_calm else self._break())

    async def _do_planned_work(self) -> None:
        world, rng = self.world, self.world.rng
        if len(world.machines) > 1 and rng.random() < 0.3:
            machine = rng.choice(list(world.machines.values()))
            is_active = await world.admin.drain(machine)
            while not is_active:  # or the next drain could take the last node
                world.note(None, "activate again", node=machine.name)
                await trio.sleep(1.0)
                is_active = await world.admin.activate(machine)
        else:
            changes = {"image": f"serves:{rng.randint(1, 3)}", "replicas": rng.randint(1, 3)}
            await world.automation.edit(rng.choice(SERVERS), **changes)

    async def _break(self) -> None:
        rng = self.world.rng
        name = rng.choice((*SERVERS, JOB))
        if rng.random() < 0.25:
            await self._pin(name, "nowhere")
        else:
            await self.world.automation.edit(name, image=rng.choice(BROKEN[name == JOB]))

    async def _pin(self, name: str, host: str) -> None:
        if (answer := await self.world.call("GET", f"/services/{name}")).ok:
            spec, version = answer.body["Spec"], answer.body["Version"]["Index"]
            spec["TaskTemplate"]["Placement"] = {"Constraints": [f"node.hostname=={host}"]}
            self.world.note(None, "pin", service=name, host=host)
            await self.world.call("POST", f"/services/{name}/update?version={version}", spec)

    async def finish(self) -> None:
        """Wait until each outage must have been reported, perhaps with a machine off; clean up."""
        world, observer = self.world, self.observer
        lost = world.rng.choice(list(world.machines.values()))
        if is_lost := not self.is_calm and world.rng.random() < 0.4:
            await self._pin(world.rng.choice((*SERVERS, JOB)), lost.name)
            await trio.sleep(10.0)
            world.note(lost, "fault: off for minutes")
            lost.power_off()
        await trio.sleep(NEW_LEADER if self.is_calm else 1.5 * PATIENCE)
        if is_lost:
            lost.power_on()
        if self.is_calm:
            told = [*observer.listed, *(problem["Title"] for problem in observer.received)]
            world.checks.require(not told, PROMISE, f"without a fault, it was told of {told}")
        self._watching.cancel()
        with trio.move_on_after(PATIENCE):  # the last checks say why no manager answers
            for path in (
                "/swarmlet/receivers/observer",
                *(f"/services/{n}" for n in (*SERVERS, JOB)),
            ):
                await self._insist("DELETE", path, also=404)
