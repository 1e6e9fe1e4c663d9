"""What a daemon uses to reach a database: commands in containers, sockets, and rsync."""

import errno
import math
import os
import shutil
import socket
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import receiver
from swarmlet.features.volumes.node.postgres.folder import opened
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramEnd, ProgramRunner
from swarmlet.features.volumes.node.postgres.server import DatabaseContainer, PostgresServer
from swarmlet.features.volumes.node.postgres.trial_start import TrialStarts
from swarmlet.rpc import bulk

from tests.sim.cluster import volumes
from tests.sim.cluster.edges import here
from tests.sim.cluster.local_socket import LocalSocket
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.postgres.data import SEGMENT, Damaged, Data, segment_name, start_of
from tests.sim.cluster.postgres.server import Lines, Session, send_line

_PARTIAL = ".partial"


class _Socket(LocalSocket):
    """It is its own descriptor."""

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.close()

    def fileno(self):
        return self


def _socket_pair() -> tuple[_Socket, _Socket]:
    one, other = _Socket(), _Socket()
    one.peer, other.peer = other, one
    return one, other


async def _relay(stream, local, *, silence: float | None = None) -> None:
    async def send() -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in local:
                await stream.send_all(data)
        stream.close()

    try:
        async with files.in_background(send):
            while True:
                with trio.fail_after(silence or math.inf):
                    data = await stream.receive_some()
                if not data:
                    return
                await local.send_all(data)
    except trio.TooSlowError:
        raise TimeoutError(errno.ETIMEDOUT, f"it has been silent for {silence:g} s") from None
    except trio.BrokenResourceError:
        raise ConnectionResetError(errno.ECONNRESET, "Connection reset by peer") from None
    except trio.ClosedResourceError:
        return
    finally:
        stream.close()
        local.close()


# The server in a task's container.


def _server_of(own: PostgresServer):
    return here().world.database.servers.get(own.container.id)


async def _exec(own: PostgresServer):
    """Take the time that a command in the container needs to start."""
    await trio.sleep(here().world.rng.uniform(0.02, 0.3))
    if not (PROCESS.get().is_alive and (server := _server_of(own))):
        raise FailedPrecondition("the container is not running")
    return server


async def _runs(own: DatabaseContainer, file) -> bool:
    await trio.lowlevel.checkpoint()
    return own.has_written(file) and own.id in here().world.database.servers


@asynccontextmanager
async def _session(own: PostgresServer, **_):
    server = await _exec(own)
    session = Session(server)
    try:
        yield session
    finally:
        server.backups.discard(session)


async def _run_script(own: PostgresServer, script: str, **_) -> str:
    server = await _exec(own)
    if script.startswith("kill -HUP"):
        server.reload()
    return "postgres\n"


async def _connect(own: PostgresServer) -> _Socket:
    await trio.lowlevel.checkpoint()
    if not (server := _server_of(own)):
        raise ProcessLookupError(errno.ESRCH, "No such process")
    ours, theirs = _socket_pair()
    server.accept(theirs)
    return ours


# PostgreSQL's programs.


class _Listener:
    def __init__(self) -> None:
        self.callers, self._accepted = trio.open_memory_channel(1)

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        """Do nothing: the next listener takes its place."""

    async def accept(self) -> tuple[_Socket, None]:
        return await self._accepted.receive(), None


async def _listen(listeners: dict, folder: Path) -> _Listener:
    await trio.lowlevel.checkpoint()
    listeners[folder] = _Listener()
    return listeners[folder]


async def _step(seconds: float) -> None:
    """Take time, after which a trap may spring."""
    await trio.sleep(seconds)
    here().step()
    await trio.lowlevel.checkpoint_if_cancelled()


@asynccontextmanager
async def _started(listeners: dict, runner: ProgramRunner, _database, program: Program):
    has_ended, ending = trio.Event(), ProgramEnd(0, "")

    async def run() -> None:
        nonlocal ending
        try:
            if "pg_receivewal" in program.script:
                listener = listeners[program.readable["/swarmlet/socket"]]
                with opened(program.writable["/swarmlet/log"]) as log:  # a mount follows a rename
                    folder = Path(f"/proc/self/fd/{log.descriptor}")
                    await _receive_log(program.variables["PGAPPNAME"], folder, listener)
            else:
                await _replay(program)
        except (Damaged, OSError, trio.BrokenResourceError) as error:
            ending = ProgramEnd(1, f"FATAL: {error}")
        has_ended.set()

    async def wait() -> ProgramEnd:
        await has_ended.wait()
        return ending

    await runner.sweep()
    await _step(here().world.rng.uniform(0.2, 1.0))
    async with files.in_background(run):
        yield SimpleNamespace(wait=wait)


async def _receive_log(name: str, folder: Path, listener: _Listener) -> None:
    """Do what ``pg_receivewal --synchronous`` does: it begins with the start of its last file."""
    machine, last = here(), _paths(folder)[-1]
    timeline = int(last[:8], 16)
    first = start_of(last) + (0 if last.endswith(_PARTIAL) else SEGMENT)
    machine.world.database.clients.receivers[name] = machine
    flushed = first  # it vouches for all before that, also if nothing more comes
    ours, theirs = _socket_pair()
    listener.callers.send_nowait(theirs)

    async def report_regularly() -> None:
        with suppress(trio.BrokenResourceError):
            while True:
                await trio.sleep(1.0)
                ours.send_nowait(b"[%d]\n" % flushed)

    with ours:
        await send_line(ours, name, segment_name(timeline, first))
        async with files.in_background(report_regularly):
            async for position, text in Lines(ours):
                await trio.sleep(machine.world.database.flush_seconds)
                path, data = (
                    folder / (segment_name(timeline, position) + _PARTIAL),
                    bytes.fromhex(text),
                )
                path.touch()
                with path.open("r+b") as file:
                    file.seek(position % SEGMENT)
                    file.write(data)
                flushed = position + len(data)
                if not flushed % SEGMENT:
                    path = path.rename(path.with_suffix(""))
                machine.engine.disk.sync(path, folder)
                ours.send_nowait(b"[%d]\n" % flushed)
    raise Damaged("the connection has ended")


async def _replay(program: Program) -> None:
    """Do what ``postgres --single`` does with a ``recovery.signal``."""
    data = Data(program.writable["/swarmlet/data"], here().engine.disk)
    assert (data.folder / "recovery.signal").exists()
    data.recover(program.readable["/swarmlet/log"])
    await _step(here().world.rng.uniform(*here().world.database.replay_seconds))
    data.begin_timeline(program.readable["/swarmlet/log"])
    is_trial = ".work" in data.folder.parts
    here().world.note(
        here(), "replay tried" if is_trial else "log replayed", timeline=data.timeline
    )
    await _step(0.1)


async def _start_on_replay(*_) -> str:
    await _step(here().world.rng.uniform(0.2, 1.0))
    return ""


# rsync for a whole folder.


def _paths(top: Path) -> list[str]:
    return sorted(str(path.relative_to(top)) for path in top.rglob("*"))


def _to_send(arguments: list[str], listed: bytes) -> tuple[dict, list[str] | None]:
    """The contents to write, and the only paths that the target may keep, if it is to delete."""
    source = Path(arguments[-2])
    excluded = [word.partition("=/")[2] for word in arguments if word.startswith("--exclude=")]
    names = [os.fsdecode(name) for name in listed.split(b"\0") if name]
    kept = None
    if "--delete" in arguments:
        kept = [name for name in _paths(source) if not any(fnmatch(name, p) for p in excluded)]
        names = [] if "--existing" in arguments else kept
    paths = {name: source / name for name in names if (source / name).exists()}
    return {name: None if p.is_dir() else p.read_bytes() for name, p in paths.items()}, kept


def _take(target: Path, contents: dict, kept: list[str] | None) -> None:
    for name, data in sorted(contents.items()):
        path = target / name
        (path if data is None else path.parent).mkdir(parents=True, exist_ok=True)
        if data is not None:
            path.unlink(missing_ok=True)
            path.write_bytes(data)
    for name in () if kept is None else set(_paths(target)).difference(kept):
        shutil.rmtree(target / name, ignore_errors=True)
        (target / name).unlink(missing_ok=True)


async def _rsync(arguments: list[str], options: dict) -> None:
    try:
        if "--server" in arguments:
            stream = options["stdin"]
            if data := await stream.receive_some():
                await trio.lowlevel.checkpoint_if_cancelled()
                _take(Path(options["env"]["SNAPSHOT"]), *msgspec.msgpack.decode(data))
                await stream.send_all(b"!")
            return
        (stream,) = options["pass_fds"]
        await stream.send_all(msgspec.msgpack.encode(_to_send(arguments, options["stdin"])))
        if not await stream.receive_some():
            raise FailedPrecondition("rsync ended with status 12: connection unexpectedly closed")
    except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
        raise FailedPrecondition("rsync ended with status 12: connection broke") from exc


def replacements() -> list[tuple[object, str, object]]:
    listeners: dict[Path, _Listener] = {}
    return [
        (DatabaseContainer, "runs", _runs),
        (PostgresServer, "session", _session),
        (PostgresServer, "_run", _run_script),
        (PostgresServer, "connect", _connect),
        (ProgramRunner, "started", lambda *arguments: _started(listeners, *arguments)),
        (TrialStarts, "run", _start_on_replay),
        (receiver, "_listen", partial(_listen, listeners)),
        (receiver, "os", SimpleNamespace(**vars(os) | {"dup": lambda own: own})),
        (receiver, "socket", SimpleNamespace(**vars(socket) | {"socket": lambda fileno: fileno})),
        (bulk, "relay", _relay),
        (volumes, "_rsync", _rsync),
    ]
