"""rsync, clones and the pause of containers, for volumes that are lists of numbered writes."""

import shutil
from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import trio
from swarmlet.agent.volumes import pause
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import clones, files, quiesce, transfer

from tests.sim.cluster.edges import here, returning
from tests.sim.cluster.engine import WRITES
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.restic import Restic


class Volumes:
    """Records all writes to simulated volumes, and replaces the programs that copy them."""

    def __init__(self, world) -> None:
        self.world = world
        self.written: dict[str, list[int]] = defaultdict(list)
        self.written_at: dict[int, float] = {}
        self.restic = Restic(world)
        self._numbers = count(1)

    def write(self, machine, volume: str) -> None:
        number = next(self._numbers)
        with (machine.engine.folder(volume) / WRITES).open("a") as file:
            file.write(f"{number}\n")
        self.written[volume].append(number)
        self.written_at[number] = trio.current_time()

    def replacements(self) -> list[tuple[object, str, object]]:
        return [
            (files, "run", self._run),
            (files, "require_program", lambda _: None),
            (files, "free_space", returning(1 << 40)),
            (files, "_SPACE_CHECK", 5.0),
            (files, "SETTLE_TIME", -1),  # each write changes the size of its file
            (files, "changed_between", returning([])),
            (quiesce, "has_reflinks", lambda _: here().name in {"n1", "n3"}),
            (clones.FolderCloner, "prepare", lambda _: None),
            (clones.FolderCloner, "finish", lambda own, clone: shutil.copytree(own._source, clone)),
            (transfer, "_run_on", lambda stream, program: program(stream)),
            (pause, "_guard", _paused),
            (pause.ContainerPauser, "_find_freezer", _freezer),
        ]

    async def _run(self, *argv, **options) -> bytes:
        program, *arguments = map(str, argv)
        await trio.sleep(self.world.rng.uniform(0.01, 0.3))
        if not PROCESS.get().is_alive:
            raise FailedPrecondition("the daemon has ended")
        if program == "restic":
            return await self.restic.run(*arguments, **options)
        if program == "rm":
            for path in arguments[arguments.index("--") + 1 :]:
                shutil.rmtree(path, ignore_errors=True)
        elif program == "cp" and "--attributes-only" not in arguments:
            shutil.copytree(*arguments[-2:])
        elif program == "rsync":
            await _rsync(arguments, options)
        else:
            assert program in {"cp", "sync", "xargs"}, program
        return b""


async def _rsync(arguments: list[str], options: dict) -> None:
    """Send the file of a volume, or receive it."""
    try:
        if "--server" in arguments:
            stream, target = options["stdin"], Path(options["env"]["SNAPSHOT"])
            if data := await stream.receive_some():
                if data != b"-":
                    (target / WRITES).write_bytes(data[1:])
                await stream.send_all(b"!")
            return
        (stream,), source = options["pass_fds"], Path(arguments[-2]) / WRITES
        await stream.send_all(b"+" + source.read_bytes() if source.exists() else b"-")
        if not await stream.receive_some():
            raise FailedPrecondition("rsync ended with status 12: connection unexpectedly closed")
    except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        raise FailedPrecondition("rsync ended with status 12: connection broke") from exc


async def _freezer(_pauser, container: str) -> str:
    return str(here().root / "cgroups" / container)


@asynccontextmanager
async def _paused(freezers, seconds: float):
    paused, containers = here().engine.paused, {Path(path).name for path in freezers}
    paused.update(containers)
    try:
        with trio.move_on_after(seconds) as limit:
            yield None
    finally:
        paused.difference_update(containers)
    if limit.cancelled_caught:
        raise pause.PauseExpired(f"the pause did not end within {seconds:g} s")
