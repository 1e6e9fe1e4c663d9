"""rsync, clones and the pause of containers, for volumes that are lists of numbered writes."""

import os
import shutil
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import trio
from swarmlet.agent.volumes import pause
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import clones, files, quiesce, stage, transfer, vacancy
from swarmlet.model.volumes.records import task_volumes
from swarmlet.security import backups

from tests.sim.cluster import tar
from tests.sim.cluster.accounts import Account, is_drained
from tests.sim.cluster.backups import BackupLedger
from tests.sim.cluster.edges import here, returning
from tests.sim.cluster.engine import WRITES, read_writes
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.restic import Restic
from tests.sim.cluster.store import Folder

#: The volumes that services may write to.
NAMES = ("data", "logs", "other", "rows", "uploads")


class Volumes:
    """Records all writes to simulated volumes, and replaces the programs that copy them."""

    def __init__(self, world) -> None:
        self.world = world
        self.accounts = {name: Account(world, name) for name in NAMES}
        self.written_at: dict[int, float] = {}
        #: When the managers have marked each node as down, or removed it; whether it was drained.
        self.lost: dict[str, tuple[float, bool]] = {}
        self.restic = Restic(world)
        self.state_restic = Restic(world)
        self.backups = BackupLedger(self)
        self._numbers = count(1)
        self._machines: dict[str, object] = {}

    def machine_of(self, node_id: str):
        """The machine that has or had this node ID."""
        self._machines |= {m.last_node_id: m for m in self.world.machines.values()}
        return self._machines.get(node_id) if node_id else None

    def lacks_data(self, task) -> bool:
        """Whether a fault has damaged a volume of a task on its node."""
        machine = self.machine_of(task.node_id)
        return any(
            machine in self.accounts[name].damaged for name in task_volumes(task) if name in NAMES
        )

    def write(self, machine, volume: str) -> None:
        """Write and sync, as a database does before it acknowledges."""
        number, folder = next(self._numbers), machine.engine.folder(volume)
        with (folder / WRITES).open("a") as file:
            file.write(f"{number}\n")
        machine.engine.disk.sync(folder / WRITES, folder)
        self.written_at[number] = trio.current_time()
        if volume in self.accounts:  # not the temporary volume of a verification
            self.accounts[volume].on_write(machine, number)

    def on_state(self, view) -> None:
        self.machine_of("")  # records the node IDs that the machines have
        lost = (n for n in self._machines if n in view.down_nodes() or not view.node(n))
        now = trio.current_time()
        self.lost = {node: self.lost.get(node, (now, is_drained(view, node))) for node in lost}
        for account in self.accounts.values():
            account.on_state(view)
        self.backups.on_state(view)

    def lose_unsynced(self, machine) -> None:
        """Drop all unsynced data, and check that the cluster relied on none of it."""
        before = {name: account.stored_on(machine) for name, account in self.accounts.items()}
        machine.engine.disk.restore(machine.engine.disk.durable())
        for name, account in self.accounts.items():
            for part, held in account.stored_on(machine).items():
                text = f"{part} of {name} on {machine} was not synced"
                self.world.checks.require(held >= before[name][part], 4, text)

    @contextmanager
    def damaging(self, machine, *names: str):
        """Record the writes that the block destroys in a machine's named volumes, or in all."""
        engine = machine.engine
        before = {n for name in engine.volumes for n in read_writes(engine.folder(name))}
        yield
        destroyed = before.difference(*(read_writes(engine.folder(n)) for n in engine.volumes))
        for name in names or NAMES:
            self.accounts[name].on_damage(machine, destroyed)

    def replacements(self) -> list[tuple[object, str, object]]:
        return [
            *((os, name, partial(_sync, getattr(os, name))) for name in ("fsync", "fdatasync")),
            (backups, "_COST", {"n": 2, "r": 1, "p": 1}),
            (files, "run", self._run),
            (files, "piped", tar.piped),
            *((vacancy, name, self._folder) for name in ("S3Folder", "_Folder")),
            (files, "require_program", lambda _: None),
            (files, "free_space", returning(1 << 40)),
            (files, "_SPACE_CHECK", 5.0),
            (files, "SETTLE_TIME", -1),  # each write changes the size of its file
            (files, "changed_between", returning([])),
            (quiesce, "has_reflinks", lambda _: here().name in {"n1", "n3"}),
            (clones.FolderCloner, "prepare", lambda _: None),
            (clones.FolderCloner, "finish", lambda own, clone: shutil.copytree(own._source, clone)),
            (stage.Stage, "add_placeholders", _without_placeholders),
            (transfer, "_run_on", lambda stream, program: program(stream)),
            (pause, "_guard", _paused),
            (pause.ContainerPauser, "_find_freezer", _freezer),
        ]

    def _folder(self, location: str, *_) -> Folder:
        return Folder(self.backups.restic_of(location).store)

    async def _run(self, *argv, **options) -> bytes:
        program, *arguments = map(str, argv)
        await trio.sleep(self.world.rng.uniform(0.01, 0.3))
        here().step()
        if not PROCESS.get().is_alive:
            raise FailedPrecondition("the daemon has ended")
        if program == "restic":
            restic = self.backups.restic_of(options["env"]["RESTIC_REPOSITORY"])
            return await restic.run(*arguments, **options)
        if program == "rm":
            _remove(arguments[arguments.index("--") + 1 :])
        elif program == "cp" and "--attributes-only" not in arguments:
            shutil.copytree(*arguments[-2:])
        elif program == "rsync":
            await _rsync(arguments, options)
        elif program == "sync":
            assert arguments[0] == "--file-system", arguments
            here().engine.disk.sync_all()
        else:
            assert program in {"chown", "cp", "xargs"}, program
        return b""


def _without_placeholders(own, _saved) -> None:
    """Have all files copied: the stand-in for restic takes none from a parent."""
    own.target.mkdir(parents=True)


def _remove(paths: list[str]) -> None:
    for path in paths:
        shutil.rmtree(path, ignore_errors=True)
        Path(path).unlink(missing_ok=True)


def _sync(sync_state, descriptor: int) -> None:
    """Stand in for fsync on the engine's disk; ``sync_state`` does it for the state directory."""
    process, path = PROCESS.get(None), os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
    if process is None or not path.startswith(str(process.machine.engine.root)):
        sync_state(descriptor)
    elif process.is_alive:
        process.machine.step()
        if process.is_alive:
            process.machine.engine.disk.sync(Path(path))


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
            yield 1
    finally:
        paused.difference_update(containers)
    if limit.cancelled_caught:
        raise pause.PauseExpired(f"the pause did not end within {seconds:g} s")
