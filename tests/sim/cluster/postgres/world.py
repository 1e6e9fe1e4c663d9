"""A random run with a database. It is beside the cycle of themes, whose seeds it leaves alone."""

from pathlib import Path

import trio

from tests.sim.cluster.postgres.user import DatabaseUser
from tests.sim.cluster.world import World

FAULTS = (
    ("power_cut", "long_absence"),
    ("power_cut", "blackout"),
    ("crash", "restart", "reboot"),
    ("isolation", "partition"),
    ("one_way_cut", "one_way_cut", "closed_port"),
    ("stall",),
    ("full_disk",),
    (),  # only the absences, which leave a copy the time to be complete again
)
TRAPS = ("crash", "power_cut", "isolation", "stall")
ACTIONS = (("lead",), ("drain",), ("toggle_role",))

#: The number of nodes, by the remainder of a seed.
SIZES = (3, 4, 2, 3, 5, 3, 4, 1)

#: States that stories and long runs of these seeds must reach.
RARE_STATES = (
    "log replayed",
    "database on another node",
    "successor of a running database",
    "commit waits for a lost copy",
)


class DatabaseWorld(World):
    def __init__(self, seed: int, root: Path, *, seconds: float, nodes: int = 0) -> None:
        super().__init__(seed, root, seconds=seconds, nodes=nodes or SIZES[seed % len(SIZES)])
        self.is_automated = self.has_policies = False
        self.pipeline = self.team = self.publisher = self.groups = self.members = None
        self.archivist = self.owner = self.newcomer = None
        self.database = DatabaseUser(self)
        self._faults = [*self._pick(FAULTS, 1, 2), *["absence_of_a_database"] * 3]
        self._traps = self.rng.sample(TRAPS, self.rng.choice((0, 1, 2)))
        self._actions = self._pick(ACTIONS, 0, 1)
        self._promotions = self.rng.choice((0, 1, 2, 2, 2, 2, 4))
        self._pace = self.rng.choice((1.0, 2.0))
        self._has_volumes = False
        self.seconds *= 3  # each copy takes its time to be complete again

    async def _form_cluster(self) -> None:
        await super()._form_cluster()
        every = {"swarmlet.volumes.every": self.rng.choice(("10s", "30s", "5m"))}
        await self.database.create(self.rng.choice((2, 2, 3)), every)
        with trio.move_on_after(self.rng.choice((3, 30, 30, 30))):
            while not self.database.is_protected():  # noqa: ASYNC110
                await trio.sleep(0.5)

    def _start_users(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.database.run)
        if self._actions:
            nursery.start_soon(self.admin.run, self._actions)

    def rare_states(self) -> dict[str, int]:
        return {state: 1 for state in RARE_STATES if self.counts[state]}
