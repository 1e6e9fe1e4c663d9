"""rsync, restic and the pause of containers, for volumes that are lists of numbered writes."""

import json
import shutil
from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import trio
from swarmlet.agent.volumes import files, pause, transfer
from swarmlet.errors import FailedPrecondition

from tests.sim.cluster.edges import here, returning
from tests.sim.cluster.engine import WRITES, read_writes
from tests.sim.cluster.machine import PROCESS


class Volumes:
    """What was written, and the repository of backups that all machines reach."""

    def __init__(self, world) -> None:
        self.world = world
        self.written: dict[str, list[int]] = defaultdict(list)
        #: By identifier: the tags, and the writes of each volume.
        self.backups: dict[str, tuple[list[str], dict[str, list[int]]]] | None = None
        self._numbers = count(1)

    def write(self, machine, volume: str) -> None:
        number = next(self._numbers)
        with (machine.engine.folder(volume) / WRITES).open("a") as file:
            file.write(f"{number}\n")
        self.written[volume].append(number)

    def replacements(self) -> list[tuple[object, str, object]]:
        return [
            (files, "run", self._run),
            (files, "require_program", lambda _: None),
            (files, "free_space", returning(1 << 40)),
            (files, "SETTLE_TIME", -1),  # each write changes the size of its file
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
            return json.dumps(self._restic(*arguments, cwd=options.get("cwd"))).encode()
        if program == "rm":
            for path in arguments[arguments.index("--") + 1 :]:
                shutil.rmtree(path, ignore_errors=True)
        elif program == "cp":
            shutil.copytree(*arguments[-2:])
        elif program == "rsync":
            await _rsync(arguments, options)
        else:
            assert program == "sync", program
        return b""

    def _restic(self, command: str, *arguments: str, cwd: Path | None) -> object:
        if command == "init":
            self.backups = self.backups or {}
        if self.backups is None:
            raise FailedPrecondition("restic ended with status 1: unable to open config file")
        tags = [a.removeprefix("--tag=") for a in arguments if a.startswith("--tag=")]
        names = [a for a in arguments if not a.startswith("--")]
        if command == "snapshots":
            return [
                {"id": ident, "tags": own, "time": f"2030-01-01T00:00:00.{int(ident[:8]):09d}Z"}
                for ident, (own, _) in self.backups.items()
                if set(own) & set(tags)
            ]
        if command == "backup":
            ident = f"{next(self._numbers):08d}".ljust(64, "0")
            self.backups[ident] = (tags, {name: read_writes(cwd / name) for name in names})
            return {"snapshot_id": ident}
        if command == "restore":
            target = Path(arguments[-1].removeprefix("--target="))
            for name, writes in self.backups[names[0]][1].items():
                (target / name).mkdir(parents=True)
                (target / name / WRITES).write_text("".join(f"{n}\n" for n in writes))
        for ident in names if command == "forget" else ():
            self.backups.pop(ident, None)
        return None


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
        raise FailedPrecondition(f"the pause did not end within {seconds:g} s")
