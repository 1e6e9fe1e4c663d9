"""Three people who deploy, restart and roll back one Compose project at once: promise 29."""

from itertools import count
from typing import NamedTuple

import trio

from tests.sim.cluster.laptop.command import Result
from tests.sim.cluster.laptop.person import MISHAPS, Person

COMPOSE_FILE = """
services:
  migrate:
    image: completes:1
    pull_policy: never
    environment: {VERSION: "${VERSION:-0}"}
  web:
    image: serves:1
    pull_policy: never
    environment: {VERSION: "${VERSION:-0}"}
    restart: unless-stopped
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker:
    image: serves:1
    pull_policy: never
    environment: {VERSION: "${VERSION:-0}"}
    restart: unless-stopped
"""
SERVICES = ("shop_migrate", "shop_web", "shop_worker")

OTHER_COMMANDS = ("compose restart web", "stack rollback shop")

#: Seconds after the faults for all commands to end. A deployment gives up after ten minutes.
ENDS_WITHIN = 720.0


class _Replacement(NamedTuple):
    """A deployment that has succeeded whole. ``number`` is its place in the stack's history."""

    version: int
    replaced: set[int]
    number: int
    era: int


class Team:
    def __init__(self, world) -> None:
        self.world = world
        self.people = [Person(world, name, "shop", COMPOSE_FILE) for name in ("ann", "bob", "cem")]
        self._busy: set[Person] = set()
        self._numbers = count(1)
        #: The versions that any service has had.
        self._seen: set[int] = set()
        self._last: _Replacement | None = None

    async def run(self) -> None:
        await self.deploy(self.people[0])
        # If all had every mishap, hardly a deployment would succeed that another could then harm.
        sleepy, unlucky, _ = self.people
        sleepy.mishaps = ("suspended",)
        unlucky.mishaps = (self.world.rng.choice(MISHAPS),)
        while True:
            await self.world.pause(8.0)
            if idle := [person for person in self.people if person not in self._busy]:
                person = self.world.rng.choice(idle)
                self._busy.add(person)
                # A command outlives the faults, since a laptop does its harm when it wakes up.
                self.world.nursery.start_soon(self._run_any_command, person)

    async def _run_any_command(self, person: Person) -> None:
        if self.world.rng.random() < 0.8:
            await self.deploy(person)
        else:
            await person.run(self.world.rng.choice(OTHER_COMMANDS))
            self._check()
        self._busy.remove(person)

    async def finish(self) -> None:
        """Let all commands end, without further mishaps."""
        for person in self.people:
            person.mishaps = ()
        with trio.move_on_after(ENDS_WITHIN):
            while self._busy:
                await self.world.admin.end_drains()
                await trio.sleep(1.0)
        names = sorted(person.name for person in self._busy)
        self.world.checks.require(not names, 8, f"the commands of {names} do not end")
        self._check()

    async def deploy(self, person: Person, on_request=None) -> Result:
        """Deploy the next version."""
        version = next(self._numbers)
        # A command that has changed nothing yet may still come after this one, and win.
        self._seen.update(self.versions().values())
        earlier = set(self._seen)
        result = await person.run("compose up -d", on_request=on_request, VERSION=version)
        self._check()
        if result.status == 0 and self.versions() == dict.fromkeys(SERVICES, version):
            number = max((deployment.number for deployment in self._history()), default=0)
            self._last = _Replacement(version, earlier, number, self.world.era)
        return result

    def _check(self) -> None:
        """Check that no service has a version again that a later deployment has replaced."""
        last = self._last
        if last is None or last.era != self.world.era:
            return
        if any(d.returns_to is not None and d.number >= last.number for d in self._history()):
            return  # somebody has asked for an earlier version
        versions = self.versions()
        self.world.checks.require(
            last.replaced.isdisjoint(versions.values()),
            29,
            f"version {last.version} was deployed, but the services went back to {versions}",
        )

    def versions(self) -> dict[str, int]:
        """The version in the spec of each service; none while nobody leads."""
        view = self._view()
        versions = {}
        for name in SERVICES:
            if service := view and view.service_by_name(name):
                (variable,) = service.spec.task_template.container.env
                versions[name] = int(variable.removeprefix("VERSION="))
        return versions

    def _history(self) -> tuple:
        view = self._view()
        return view.deployments.get("shop", ()) if view else ()

    def _view(self):
        """The leader's state, unless it lags: an old state would pass for a step back."""
        leader = self.world.leader()
        if leader and leader.process.history() is self.world.checks.truth:
            return leader.manager.replica.view
        return None
