"""Somebody who runs commands in a project's folder, and the mishaps that a seed gives them."""

import trio

from tests.sim.cluster.laptop.command import Command, Result
from tests.sim.cluster.laptop.connection import LOST

MISHAPS = ("killed", "interrupted", "suspended", "lost an answer")

#: The chance of a mishap before a request. Most reads are polls, which are all alike.
CHANCE_AT_READ = 0.02
CHANCE_AT_WRITE = 0.08

#: The least and the most seconds for which a laptop is closed. The leader waits 30 s for a command.
CLOSED_FOR = (1.0, 60.0)


class Person:
    """Has a copy of ``project``, whose ``compose.yml`` has this text."""

    def __init__(self, world, name: str, project: str, compose_file: str) -> None:
        self.world = world
        self.name = name
        #: What may happen to this person's commands.
        self.mishaps: tuple[str, ...] = ()
        self._folder = world.root / name / project
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / "compose.yml").write_text(compose_file)

    async def run(self, line: str, *, on_request=None, **variables: object) -> Result:
        """Run ``swarmlet LINE`` against any manager. ``on_request`` replaces the random mishaps."""
        world = self.world
        while not (machine := world.pick_manager()):  # noqa: ASYNC110
            await trio.sleep(1.0)
        command = Command(
            machine,
            *line.split(),
            folder=self._folder,
            env={name: str(value) for name, value in variables.items()},
            on_request=on_request or self._maybe_mishap,
        )
        world.note(self.name, "runs", command=line, on=machine, **variables)
        result = await command.run()
        last_lines = result.err.splitlines()[-3:]
        world.note(self.name, f"exit-{result.status}", command=line, said=last_lines)
        return result

    def _maybe_mishap(self, command: Command, request):
        world = self.world
        if command.machine in world.checks.doubted:
            command.kill()  # like all users, this one avoids a manager with another history
            return None
        chance = CHANCE_AT_READ if request.method == "GET" else CHANCE_AT_WRITE
        if not self.mishaps or world.rng.random() >= chance:
            return None
        mishap = world.rng.choice(self.mishaps)
        world.note(self.name, f"command {mishap}", at=request)
        match mishap:
            case "killed":
                command.kill()
            case "interrupted":
                command.interrupt()
            case "suspended":
                command.suspend()
                opens_at = world.clock.now + world.rng.uniform(*CLOSED_FOR)
                world.clock.call_at(opens_at, command.resume)
            case "lost an answer":
                return LOST
        return None
