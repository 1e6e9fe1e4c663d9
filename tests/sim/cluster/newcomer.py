"""A user who writes no setting, and releases versions of which some cannot start."""

from itertools import chain

from tests.sim.cluster.engine import MISSING_FOLDER
from tests.sim.cluster.users import service_spec

#: Two services that write one volume on purpose.
SHARERS = ("site", "thumbnails")

#: The named volume that each service writes.
VOLUMES = {"postgres": "rows"} | dict.fromkeys(SHARERS, "uploads")

#: Services without a volume, and their replicas.
STATELESS = {"front": 3, "cron": 1}

SERVICES = (*VOLUMES, *STATELESS)
BAD_RELEASES = ("missing image", "missing bind source")


def plain_spec(name: str, version: int = 1, flaw: str = "") -> dict:
    """The spec of one of ``SERVICES``. ``flaw`` is one of ``BAD_RELEASES``."""
    image, mounts = f"serves:{version}", []
    if name in VOLUMES:
        image = f"writes:{version}"
        mounts.append({"Type": "volume", "Source": VOLUMES[name], "Target": "/data"})
    if flaw == "missing image":
        image = "missing:1"
    if flaw == "missing bind source":
        mounts.append({"Type": "bind", "Source": MISSING_FOLDER, "Target": "/config"})
    return service_spec(name, image, STATELESS.get(name, 1), container={"Mounts": mounts})


class Newcomer:
    def __init__(self, world) -> None:
        self.world = world

    async def run(self) -> None:
        world, rng = self.world, self.world.rng
        groups = rng.sample((("postgres",), SHARERS, ("front",), ("cron",)), 3)
        names = list(chain(*groups))
        for name in names:
            await self.release(name)
        while True:
            await world.pause(4.0)
            world.faults.maybe_set_trap(rng.choice(list(world.machines.values())))
            actions = (self._update, self._update, self._break, self._break, self._recreate)
            await rng.choice(actions)(rng.choice(names))

    async def release(self, name: str, version: int = 1, flaw: str = "") -> None:
        """Create or update a service. Only one that is seen to run gets a bad release."""
        call, spec = self.world.call, plain_spec(name, version, flaw)
        answer = await call("GET", f"/services/{name}")
        if flaw and not (answer.ok and await self._runs(answer.body)):
            return
        self.world.note(None, "release", service=name, version=version, flaw=flaw)
        if answer.ok:
            path = f"/services/{answer.body['ID']}/update"
            answer = await call("POST", f"{path}?version={answer.body['Version']['Index']}", spec)
            self.world.counts["bad release"] += bool(flaw) and answer.ok
        elif answer.status == 404:
            await call("POST", "/services/create", spec)

    async def _runs(self, service: dict) -> bool:
        answer = await self.world.call("GET", "/tasks")
        own = (
            [task for task in answer.body if task["ServiceID"] == service["ID"]]
            if answer.ok
            else []
        )
        return any(task["Status"]["State"] == task["DesiredState"] == "running" for task in own)

    async def _update(self, name: str) -> None:
        await self.release(name, self.world.rng.randint(1, 2))

    async def _break(self, name: str) -> None:
        await self.release(name, flaw=self.world.rng.choice(BAD_RELEASES))

    async def _recreate(self, name: str) -> None:
        """Remove a service and deploy it again, as after ``stack rm``."""
        self.world.note(None, "remove", service=name)
        await self.world.call("DELETE", f"/services/{name}")
        await self.world.pause(2.0)
        await self._update(name)
