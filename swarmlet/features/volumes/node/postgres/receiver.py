"""Receives a database's log on the node of a copy, and replays it when that copy takes over.

``pg_receivewal`` does the receiving. It connects to a socket that leads to the database's node.
Ending that connection is the fence: the database there acknowledges no further commit.
"""

import os
import socket
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from swarmlet.errors import FailedPrecondition, NotAllowed, SwarmletError
from swarmlet.features.volumes.messages import RequestRefused, StreamLog, error_reply
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import replay
from swarmlet.features.volumes.node.postgres.folder import DataFolder, opened
from swarmlet.features.volumes.node.postgres.programs import (
    Program,
    ProgramRunner,
    RunningProgram,
)
from swarmlet.features.volumes.node.storage import VolumeStorage, last_write
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes import wal
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.postgres_settings import receiver_name
from swarmlet.model.volumes.requests import InstallVolumes, TryCopy, VolumeReply
from swarmlet.rpc import bulk
from swarmlet.rpc.channel import Channel, stream_errors
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime import durable

#: Beside a snapshot's data: who may send its log. A failover gives the file the second name.
_SOURCE_FILE: Final = "database.json"
_FENCED_FILE: Final = "fenced.json"

#: Seconds between checks of the free space, and for a receiver to say why it has ended.
_SPACE_CHECK: Final = 1.0
_LAST_WORDS: Final = 2.0

_LOG_IS_LOST: Final = "the node has lost the log that it had received"

_SCRIPT: Final = """\
IFS= read -r PGPASSWORD; export PGPASSWORD
exec pg_receivewal --synchronous --no-loop --no-password --status-interval=1 \
  --host=/swarmlet/socket --port=5432 --directory=/swarmlet/log
"""


class SnapshotSource(msgspec.Struct, frozen=True, kw_only=True):
    """The node that has sent a snapshot of a database, and may send the log that follows it."""

    node_id: str
    database: DatabaseAccess
    format: int = 1


async def note_source(
    data: Path, volume: str, node_id: str, database: DatabaseAccess | None
) -> None:
    """Record beside an unfinished snapshot which node will send its database's log, if any."""
    file = trio.Path(data.with_name(_SOURCE_FILE))
    if database and volume_of(database.path) == volume:
        await file.write_bytes(
            msgspec.json.encode(SnapshotSource(node_id=node_id, database=database))
        )
    else:
        await file.unlink(missing_ok=True)  # of an earlier try


class _Snapshot(NamedTuple):
    source: SnapshotSource
    folder: DataFolder


class LogReceivers:
    """The received logs of this node's copies. Methods raise SwarmletError or OSError."""

    def __init__(self, storage: VolumeStorage, runner: ProgramRunner) -> None:
        self._storage = storage
        self._runner = runner
        self._locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._streams: defaultdict[str, set[trio.CancelScope]] = defaultdict(set)
        #: Why the last receiver of a volume has ended.
        self._endings: dict[str, str] = {}

    @asynccontextmanager
    async def _alone(self, volume: str) -> AsyncGenerator[None]:
        """End all log streams of a volume, and let none begin while the block runs."""
        for scope in self._streams[volume]:
            scope.cancel()
        async with self._locks[volume]:
            yield

    async def _snapshot(self, volume: str, number: int | str, file: str) -> _Snapshot | None:
        data = await self._storage.data(volume, number)
        try:
            text = await trio.Path(data.with_name(file)).read_bytes()
        except FileNotFoundError:
            return None
        source = msgspec.json.decode(text, type=SnapshotSource)
        return _Snapshot(source, DataFolder(data, source.database.path))

    # --- receiving ------------------------------------------------------------------------------

    async def serve(self, request: StreamLog, caller: RemoteNode, stream: TlsStream) -> None:
        """Connect a receiver to the stream, until either of them ends."""
        channel: Channel[object] = Channel(stream, object, peer=caller.host)
        volume = request.volume
        try:
            await self._authorize(request, caller)
            with trio.CancelScope() as scope:
                earlier = set(self._streams[volume])
                self._streams[volume].add(scope)
                try:
                    for other in earlier:
                        other.cancel()
                    async with self._locks[volume]:
                        snapshot = await self._authorize(request, caller)  # it may have waited
                        await self._receive(request, snapshot, channel, stream)
                finally:
                    self._streams[volume].discard(scope)
        except (SwarmletError, OSError, msgspec.DecodeError) as exc:
            await channel.send(error_reply(exc))

    async def _authorize(self, request: StreamLog, caller: RemoteNode) -> _Snapshot:
        snapshot = await self._snapshot(request.volume, request.snapshot, _SOURCE_FILE)
        if snapshot is None or snapshot.source.node_id != caller.node_id:
            raise NotAllowed(f"it has no copy of volume {request.volume} from this node")
        return snapshot

    async def _receive(
        self, request: StreamLog, snapshot: _Snapshot, channel: Channel[object], stream: TlsStream
    ) -> None:
        home = await self._storage.log_folder(request.volume)
        await _require_room(snapshot.folder.top)
        if not snapshot.source.database.image:
            raise FailedPrecondition("it could not get the service's image")
        if not await self._is_log_of(snapshot, home):
            if request.is_required:  # it would count as complete while it begins anew
                raise FailedPrecondition("it has lost the log that it had received")
            await files.remove(home)
        owner = await files.in_own_thread(partial(_prepare_log, snapshot, home))
        program = Program(
            name=_container_name(request.volume),
            script=_SCRIPT,
            arguments=(),
            variables={
                "PGUSER": request.user,
                "PGAPPNAME": receiver_name(request.term),
                "PGHOSTADDR": "",
                "LC_ALL": "C",
            },
            writable={"/swarmlet/log": home / "log"},
            readable={"/swarmlet/socket": home / "socket"},
            owner=owner,
            secret_line=request.password,
        )
        with await _listen(home / "socket") as listener:
            async with self._runner.started(snapshot.source.database, program) as running:
                await self._relay(request.volume, running, listener, channel, stream)

    async def _relay(
        self,
        volume: str,
        running: RunningProgram,
        listener: trio.socket.SocketType,
        channel: Channel[object],
        stream: TlsStream,
    ) -> None:
        is_connected = False
        home = await self._storage.log_folder(volume)

        async def watch(scope: trio.CancelScope) -> None:
            with suppress(SwarmletError):
                self._endings[volume] = (await running.wait()).complaint
            scope.cancel()

        with trio.CancelScope() as scope:
            async with files.in_background(partial(watch, scope)):
                accepted, _ = await listener.accept()
                with accepted, socket.socket(fileno=os.dup(accepted.fileno())) as local:
                    await channel.send(VolumeReply(message=self._endings.pop(volume, "")))
                    is_connected = True
                    with stream_errors(channel.peer):
                        await stream.receive_some(1)  # the reply is read, so the relay may begin
                    async with files.in_background(partial(_end_when_full, home, scope)):
                        with suppress(OSError):
                            await bulk.relay(stream, local)
                await trio.sleep(_LAST_WORDS)
        if not is_connected:
            raise FailedPrecondition(f"pg_receivewal fails: {self._endings.pop(volume, '')}")

    async def _is_log_of(self, snapshot: _Snapshot, home: Path) -> bool:
        """Whether a volume's received log is of the same history as a snapshot."""
        with suppress(FileNotFoundError):
            history = await files.in_own_thread(partial(_history_of, snapshot))
            is_same = await trio.Path(home, "history").read_text() == history
            return is_same and await trio.Path(home, "log").exists()
        return False

    # --- the end of a log -----------------------------------------------------------------------

    async def prune(self, volume: str) -> None:
        """Delete the received log from before a volume's snapshots; all of it without any."""
        home = await self._storage.log_folder(volume)
        if not await trio.Path(home).exists():
            return
        snapshots = [
            await self._snapshot(volume, number, file)
            for number in await self._storage.snapshot_numbers(volume)
            for file in (_SOURCE_FILE, _FENCED_FILE)
        ]
        folders = [s.folder for s in snapshots if s and await trio.Path(s.folder.top).exists()]
        if folders:
            await files.in_own_thread(partial(_remove_older_segments, folders, home))
            return
        async with self._alone(volume):
            await files.remove(home)

    async def take_over(self, request: InstallVolumes) -> VolumeReply:
        """Before an install: fence the database's former node, and replay what it has sent."""
        must_be_complete = bool(request.database and request.database.must_be_complete)
        for volume in request.names:
            async with self._alone(volume):
                if snapshot := await self._fence(volume, request.snapshot):
                    return await self._replay(volume, snapshot, request)
        if must_be_complete:
            raise FailedPrecondition("the copy of the database is missing")
        return VolumeReply()

    async def _fence(self, volume: str, number: int) -> _Snapshot | None:
        """Refuse all further log streams for a snapshot, in a way that survives a crash."""
        folder = (await self._storage.data(volume, number)).parent
        if await trio.Path(folder, _SOURCE_FILE).exists():
            # The others would let a stream in. And they share files with this one, which change.
            await self._storage.prune(volume, [number])
            await trio.Path(folder, _SOURCE_FILE).rename(folder / _FENCED_FILE)
            await files.flush(folder)
        return await self._snapshot(volume, number, _FENCED_FILE)

    async def _replay(
        self, volume: str, snapshot: _Snapshot, request: InstallVolumes
    ) -> VolumeReply:
        if not await trio.Path(snapshot.folder.top).exists():
            return VolumeReply()  # an earlier try has replayed and installed it
        database = request.database or DatabaseAccess()
        home = await self._storage.log_folder(volume)
        await self._runner.remove(_container_name(volume))
        await self._runner.remove(replay.container_name(volume))
        # The replay changes the snapshot's timeline, so a second try could not compare it.
        claimed = snapshot.folder.top.with_name("log")
        if not await trio.Path(claimed).exists() and await self._is_log_of(snapshot, home):
            await trio.Path(home, "log").rename(claimed)
            await files.flush(claimed)
        if not await trio.Path(claimed).exists():
            if database.must_be_complete:
                raise FailedPrecondition(_LOG_IS_LOST)
            await files.in_own_thread(snapshot.folder.make_ordinary)
            return VolumeReply()
        return await self._replay_onto(snapshot, claimed, database, replay.container_name(volume))

    async def _replay_onto(
        self, snapshot: _Snapshot, log: Path, database: DatabaseAccess, container: str
    ) -> VolumeReply:
        access = database if database.image else snapshot.source.database
        async with self._storage.work_folder() as work:
            run = replay.Replay(self._runner, access, snapshot.folder, work, container)
            shortfall = await run.run(log, is_streamed=True)
        if shortfall and database.must_be_complete:
            raise FailedPrecondition(f"the copy lacks commits: {shortfall}")
        if shortfall:
            return VolumeReply(warnings=(f"the copy lacks commits: {shortfall}",))
        return VolumeReply(replayed_to=await last_write(log))

    async def replay_duplicate(self, request: TryCopy, work: Path) -> Path:
        """Do a failover's replay on duplicates in ``work``, while the copy goes on receiving.

        Returns the folder with the result.
        """
        volume = request.names[0]
        snapshot = await self._snapshot(volume, request.snapshot, _SOURCE_FILE)
        if snapshot is None:
            raise RequestRefused("a newer snapshot has replaced the copy's")
        home = await self._storage.log_folder(volume)
        if not await self._is_log_of(snapshot, home):
            raise FailedPrecondition(_LOG_IS_LOST)
        # Links first, which are quick: newer snapshots may replace this one and its log meanwhile.
        await files.in_own_thread(partial(_duplicate_log, home / "log", work / "log"))
        await files.run("cp", "--archive", "--link", snapshot.folder.top, work / "linked")
        if await self._snapshot(volume, request.snapshot, _SOURCE_FILE) is None:
            raise RequestRefused("a newer snapshot has replaced the copy's")
        await files.run("cp", "--archive", "--reflink=auto", work / "linked", work / "data")
        duplicate = snapshot._replace(folder=DataFolder(work / "data", snapshot.folder.path))
        container = replay.container_name(f"{request.attempt}-{volume}")
        await self._replay_onto(
            duplicate, work / "log", request.database or DatabaseAccess(), container
        )
        return duplicate.folder.top

    async def after_install(self, names: Collection[str], number: int) -> None:
        """Remove the logs of volumes whose snapshots have become the data."""
        for volume in names:
            log = (await self._storage.data(volume, number)).with_name("log")
            if await trio.Path(log).exists():
                await files.remove(log)
            await self.prune(volume)


def _container_name(volume: str) -> str:
    return f"swarmlet-receiver-{volume}"


def _history_of(snapshot: _Snapshot) -> str:
    last = snapshot.folder.last_segment()
    return f"{last.series(snapshot.source.database.series)} {wal.timeline_of(last.name)}\n"


def _prepare_log(snapshot: _Snapshot, home: Path) -> tuple[int, int]:
    """Create the folder for a received log, so that streaming starts at the snapshot."""
    uid, gid = snapshot.folder.owner()
    for folder in (home.parent, home, home / "log", home / "socket"):
        durable.make_directory(folder)
        durable.sync_directory(folder.parent)  # else a power cut could take the whole log
    (home / "socket").chmod(0o755)
    os.chown(home / "log", uid, gid)
    first = snapshot.folder.last_segment().name
    with opened(home / "log") as log:
        # The receiver begins with its last file. The database may no longer have an earlier one.
        if not any(name >= first for name in _segment_files(log.names())):
            for name in _segment_files(log.names()):
                log.remove(name)
            log.write(first + wal.PARTIAL, b"")
    durable.replace_file(home / "history", _history_of(snapshot).encode())
    return uid, gid


def _segment_files(names: Collection[str]) -> list[str]:
    return [name for name in names if wal.SEGMENT.fullmatch(name.removesuffix(wal.PARTIAL))]


def _duplicate_log(source: Path, target: Path) -> None:
    """Give a new folder the log that has been received so far, without a half-written end."""
    target.mkdir()
    with opened(source) as log:
        for name in log.names():
            with suppress(FileNotFoundError):  # it was pruned, or is whole now and comes too late
                if name.endswith(wal.PARTIAL):
                    data = log.read_written(name).ljust(log.status(name).st_size, b"\0")
                    (target / name).write_bytes(data)
                else:
                    os.link(name, target / name, src_dir_fd=log.descriptor, follow_symlinks=False)


def _remove_older_segments(snapshots: Collection[DataFolder], home: Path) -> None:
    first = min(folder.last_segment().name for folder in snapshots)
    with suppress(FileNotFoundError), opened(home / "log") as log:
        for name in _segment_files(log.names())[:-1]:  # the receiver may be writing the last
            if name < first:
                log.remove(name)


async def _listen(folder: Path) -> trio.socket.SocketType:
    name = ".s.PGSQL.5432"
    listener = trio.socket.socket(socket.AF_UNIX)
    try:
        with opened(folder) as directory:
            directory.remove(name)
            # The whole path may be too long for a socket's address.
            await listener.bind(f"/proc/self/fd/{directory.descriptor}/{name}")
        await trio.Path(folder, name).chmod(0o666)
        listener.listen()
    except BaseException:
        listener.close()
        raise
    return listener


async def _require_room(folder: Path) -> None:
    free = await files.free_space(folder)
    if free < files.RESERVE:
        raise FailedPrecondition(f"its disk has only {format_bytes(free)} free")


async def _end_when_full(folder: Path, scope: trio.CancelScope) -> None:
    with suppress(FailedPrecondition, OSError):
        while True:
            await _require_room(folder)
            await trio.sleep(_SPACE_CHECK)
    scope.cancel()
