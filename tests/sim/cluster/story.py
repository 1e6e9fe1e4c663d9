"""Stories: scripted tests on the simulated cluster, with the same checks as a random run.

A story must pass with every seed. ``STORY_SEEDS=20 pytest tests/sim/stories`` tries twenty.
"""

import inspect
import math
import os
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from swarmlet.consensus.interface import RaftSettings

from tests.cases import few_of
from tests.sim.cluster.ablations import ABLATIONS
from tests.sim.cluster.archivist import Archivist
from tests.sim.cluster.groups import GroupUser
from tests.sim.cluster.machine import Machine
from tests.sim.cluster.pipeline import Pipeline
from tests.sim.cluster.postgres.user import DatabaseUser
from tests.sim.cluster.publisher import Publisher
from tests.sim.cluster.team import Team
from tests.sim.cluster.voters import VoterUser
from tests.sim.cluster.world import World, simulate

SEEDS = range(int(os.environ.get("STORY_SEEDS", "1")))

#: Seconds that a story waits for a condition.
WAIT_TIMEOUT = 120.0


class StoryWorld(World):
    """A cluster without random users or faults. The simulated operator starts after the story.

    ``uses`` adds the checks and fakes for "automation", "backups", "budgets", "certificates",
    "database", "pipeline", "policies", "sidecars" or "team". ``raft`` has settings of Raft.
    ``spare`` machines run a daemon, but are in no cluster.
    """

    def __init__(
        self, seed: int, root: Path, *, script, managers=1, workers=0, spare=0, uses="", **raft
    ) -> None:
        super().__init__(seed, root, seconds=0.0, nodes=managers + workers + spare)
        self._members = list(self.machines.values())[: managers + workers]
        self.raft_settings, self._pace, self._faults = RaftSettings(**raft), 1.0, []
        self.is_automated, self.has_policies = uses == "automation", uses == "policies"
        self.pipeline = Pipeline(self) if uses == "pipeline" else None
        self.team = Team(self) if uses == "team" else None
        self.publisher = Publisher(self) if uses == "certificates" else None
        self.groups = GroupUser(self) if uses == "sidecars" else None
        self.members = VoterUser(self) if uses == "budgets" else None
        self.archivist = Archivist(self) if uses == "backups" else None
        self.database = DatabaseUser(self) if uses == "database" else None
        self.owner = self.newcomer = None
        #: The exception that the story's script has raised.
        self.error: Exception | None = None
        self._script, self._managers = script, managers

    async def _run(self) -> None:
        async with trio.open_nursery() as self.nursery:
            for machine in self.machines.values():
                self.nursery.start_soon(machine.supervise)
            try:
                await self._form_cluster()
                _, *names = inspect.signature(self._script).parameters
                await self._script(self, *(self.machines[name] for name in names))
                self.note(None, "the story has ended")
                self.nursery.start_soon(self.operator.run)
                await self.check_end()
            except Exception as error:  # noqa: BLE001 - the test raises it, with the run's log
                self.error = error
            self.stop()

    async def _form_cluster(self) -> None:
        await self.until(lambda: all(machine.is_up for machine in self.machines.values()))
        if not self._members:
            return
        first, *others = self._members
        assert (await first.call("POST", "/swarm/init", {})).ok
        for number, machine in enumerate(others, 2):
            await self.operator.join(machine, "Manager" if number <= self._managers else "Worker")
        await self.until(
            lambda: self.is_settled(self._members) and len(self.voters()) == self._managers
        )
        await trio.sleep(1.0)  # each node stores what it has learned

    @property
    def view(self):
        """The cluster state of the most up-to-date manager, with or without a leader."""
        views = (machine.manager.replica.view for machine in self._trusted_managers())
        return max(views, key=lambda view: view.index)

    def running(self, service: str) -> list[Machine]:
        """The machine of each running container of a service."""
        return [m for m in self.machines.values() for _ in m.engine.running(service)]

    async def until(self, condition, within: float = WAIT_TIMEOUT, *, every: float = 0.05):
        """Wait until ``condition()`` is true, and return its value."""
        deadline = trio.current_time() + within
        while not (value := condition()):
            assert trio.current_time() < deadline, f"the condition was not met in {within:g} s"
            await trio.sleep(every)
        return value

    async def expect(self, promise: int, text: str, condition, within: float) -> None:
        """Wait for a condition; on a timeout, report the promise as broken, with ``text``."""
        with trio.move_on_after(within):
            await self.until(condition, math.inf)
        self.checks.require(condition(), promise, text)

    async def until_logged(self, event: str, within: float = WAIT_TIMEOUT) -> None:
        """Wait until any node has logged an event at least once."""
        await self.until(lambda: self.counts[event], within)

    async def request(self, method: str, path: str, body: object = None):
        """Send a request that must succeed to the leader, and return the answer's body."""
        await self.until(lambda: self.leader() and self.leader().is_up)
        answer = await self.leader().call(method, path, body)
        assert answer.ok, answer
        return answer.body

    async def create(self, spec: dict) -> None:
        """Create a service, and wait until the managers know that its replicas run."""
        ident = (await self.request("POST", "/services/create", spec))["ID"]
        replicas = spec["Mode"]["Replicated"]["Replicas"]
        await self.until(lambda: sum(t.serves for t in self.view.active_tasks(ident)) >= replicas)

    @contextmanager
    def isolated(self, *machines: Machine):
        """Cut these machines off from all others."""
        pairs = self.faults._pairs(list(machines))
        self.note(None, "isolated", machines=machines)
        self.network.cuts |= pairs
        self.network.changed()
        try:
            yield
        finally:
            self.network.cuts -= pairs
            self.network.changed()


def story(*, breaks: dict[str, int] | None = None, reaches: tuple[str, ...] = (), **cluster):
    """Make a test of ``async def script(world, n1, n3)``, which gets the machines that it names.

    The managers come first, and ``n1`` leads.
    The story must keep the promises of docs/design/simulation.md, and reach the ``RARE_STATES``
    named in ``reaches``. ``breaks`` maps safety guards of ablations.py to promise numbers: the
    release tier runs the story again with each guard disabled, and it must then break that promise.
    ``cluster`` has the options of :class:`StoryWorld` and :func:`simulate`.
    """
    promises = breaks or {}
    guards = few_of(["", *promises], always=[""])

    def make_test(script):
        @pytest.mark.parametrize("guard", guards, ids=lambda g: g or "all-guards")
        def test(guard):
            for seed in SEEDS:
                without = ABLATIONS[guard] if guard else ()
                world = simulate(seed, without=without, kind=StoryWorld, script=script, **cluster)
                print(f"seed {seed}", *world.story, sep="\n")  # noqa: T201 - shown on a failure
                failure = world.checks.failure
                if world.error and not failure:
                    raise world.error
                if failure and not guard:
                    raise failure
                if failure:
                    assert failure.promise == promises[guard], failure
                    return  # a guard against a race is not needed with every seed
                assert guard or all(world.counts[state] for state in reaches), reaches
            assert not guard, "the story keeps its promises without this guard"

        test.guards, test.reaches = tuple(promises), reaches
        return test

    return make_test
