"""Three people who deploy, restart and roll back one Compose project at once: promises 29, 30."""

from itertools import count
from typing import NamedTuple

import trio
from swarmlet.model.deployment_states import DeploymentState

from tests.sim.cluster.laptop.command import Result
from tests.sim.cluster.laptop.person import MISHAPS, Person

COMPOSE_FILE = """
services:
  migrate:
    image: completes:1
    labels: {works-longer: "3"}
    pull_policy: never
    environment: {VERSION: "${VERSION:-0}"}
  web:
    image: serves:${TAG:-1}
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

OTHER_COMMANDS = ("compose restart web", "restart shop", "stack rollback shop")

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
        #: The execution of the migration that each version has had, by era and version.
        self._executions: dict[tuple[int, int], int] = {}
        #: By task: whether it was still meant to run just before its job got a new execution.
        self._is_wanted: dict[str, bool] = {}
        self._is_watching = False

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
        if self.world.rng.random() < 0.7:
            await self.deploy(person, replaces=self.world.rng.random() < 0.2)
        else:
            await person.run(self.world.rng.choice(OTHER_COMMANDS))
            self._check()
        self._busy.remove(person)

    async def finish(self) -> None:
        """Let all commands end, without further mishaps."""
        for person in self.people:
            person.mishaps = ()
        with trio.move_on_after(ENDS_WITHIN):
            while self._busy or not self._is_at_rest():
                await self.world.admin.end_drains()
                await trio.sleep(1.0)
        names = sorted(person.name for person in self._busy)
        self.world.checks.require(not names, 8, f"the commands of {names} do not end")
        self.world.checks.require(self._is_at_rest(), 29, "the stack stays locked")
        self._check()
        self._check_one_version()

    def _is_at_rest(self) -> bool:
        view = self._view()
        if view is None or view.held_for_jobs:
            return False
        is_writing = any(d.state is DeploymentState.APPLYING for d in self._history())
        return not is_writing and not any(plan.is_open for plan in view.plans.get("shop", ()))

    def _check_one_version(self) -> None:
        """Check that all services have one version, unless the last deployment has failed."""
        history = self._history()
        if not history or history[-1].state is DeploymentState.FAILED:
            return
        versions = self.versions()
        versions.pop("shop_migrate", None)
        is_one = len(set(versions.values())) <= 1
        self.world.checks.require(is_one, 29, f"the stack ends with the versions {versions}")

    async def _watch_migrations(self) -> None:
        while True:
            await trio.sleep(0.1)
            view = self._view()
            job = view and view.service_by_name("shop_migrate")
            tasks = list(view.tasks_of_service(job.id)) if job else []
            for task in tasks:
                version = _version_in(task.spec)
                first = self._executions.setdefault((self.world.era, version), task.job_iteration)
                is_once = first == task.job_iteration
                self.world.checks.require(is_once, 30, f"migration {version} runs again")
                if task.job_iteration == job.job_status.iteration:
                    self._is_wanted[task.id] = task.is_active and _is_live(view, task)

    def on_stop(self, container: dict) -> None:
        """Check that a migration has ended before its job got a new execution."""
        view = self._view()
        task_id = container["Config"]["Labels"].get("com.docker.swarm.task.id")
        # A drain or a lost node may end a task too, but does so within its own execution.
        if view and self._is_wanted.pop(task_id, False):
            task = view.task(task_id)
            job = task and view.service(task.service_id)
            is_cut = job and task.job_iteration < job.job_status.iteration and _is_live(view, task)
            self.world.checks.require(not is_cut, 30, f"{container['Name']} is cut")

    async def deploy(self, person: Person, on_request=None, *, replaces: bool = False) -> Result:
        """Deploy the next version."""
        if not self._is_watching:
            self._is_watching = True
            self.world.nursery.start_soon(self._watch_migrations)
        version = next(self._numbers)
        # A command that has changed nothing yet may still come after this one, and win.
        self._seen.update(self.versions().values())
        earlier = set(self._seen)
        line = "compose up -d --replace" if replaces else "compose up -d"
        result = await person.run(line, on_request=on_request, VERSION=version, TAG=version % 2 + 1)
        self._check()
        has_run = any(version == migrated for _, migrated in self._executions)
        is_true = has_run or result.status != 0
        self.world.checks.require(is_true, 29, f"version {version} is reported, but has never run")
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
                versions[name] = _version_in(service.spec.task_template)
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


def _version_in(template) -> int:
    (variable,) = template.container.env
    return int(variable.removeprefix("VERSION="))


def _is_live(view, task) -> bool:
    node = view.node(task.node_id)
    return node is not None and node.schedulable
