"""Copies volumes into a snapshot on another node, with rsync over bulk streams.

rsync's own check skips a file whose size and mtime are the same. So the sender lists the files
that changed (:class:`.files.FileScan`) and forces them. rsync writes each to a new inode, which
leaves the last complete snapshot as it is.
"""

import os
import secrets
import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from swarmlet.errors import FailedPrecondition, NotAllowed
from swarmlet.features.volumes.messages import TRANSFER, TransferStep, require_success
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.files import FileScan
from swarmlet.features.volumes.node.postgres.backup_mode import BackupMode, BackupModes
from swarmlet.features.volumes.node.postgres.receiver import note_source
from swarmlet.features.volumes.node.quiesce import (
    LIVE_PASSES,
    PAUSE_ADVICE,
    SHORT_PASS,
    VolumeQuiescer,
)
from swarmlet.features.volumes.node.storage import INCOMING, VolumeStorage
from swarmlet.model.quantities import format_bytes
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.requests import ReceiveVolumes, SendVolumes, VolumeReply
from swarmlet.rpc import bulk
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.rpc.tls_stream import TlsStream

#: Idle timeout of a transfer, in seconds. The target may be rewriting a huge file.
_IDLE_TIMEOUT: Final = 600.0

_RSYNC: Final = (
    *("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--sparse", "--numeric-ids"),
    *("--modify-window=-1", "--force", "--partial", "--blocking-io"),
)
_LISTED: Final = ("--ignore-times", "--from0", "--files-from=-", "--ignore-missing-args")
_ONLY_DELETE: Final = ("--delete", "--delete-excluded", "--existing", "--ignore-existing")

#: rsync's exit statuses if files shrink or vanish during a transfer.
_NOT_ALL_READ: Final = 23
_VANISHED: Final = 24

#: The chroot keeps the sender inside the snapshot.
_DAEMON_CONFIG: Final = """\
log file = /dev/null
reverse lookup = no
[volume]
path = %SNAPSHOT%
read only = no
write only = yes
numeric ids = yes
munge symlinks = no
use chroot = yes
uid = 0
gid = 0
"""


class _Lineage(NamedTuple):
    """The node that sent a snapshot. ``token`` changes if anything else may have written to it."""

    source: str
    snapshot: str
    token: str


class VolumeReceiver:
    """Receives volumes from other nodes. After a restart, senders must send all files again."""

    def __init__(self, storage: VolumeStorage) -> None:
        self._storage = storage
        self._grants: dict[str, tuple[str, int]] = {}
        self._lineages: dict[str, _Lineage] = {}
        self._databases: dict[str, DatabaseAccess | None] = {}

    async def expect(self, request: ReceiveVolumes, fetched: Collection[int]) -> None:
        """Prepare to receive snapshots of volumes, and authorize the source node to send them.

        The ``fetched`` snapshots are kept, because a restore may be about to install them.
        """
        files.require_program("rsync")
        if request.installs:  # check now, before tasks are stopped in vain
            await self._storage.require_no_writer(request.names)
        for name in request.names:
            await self._storage.find(name)
            old = self._lineages.pop(name, None)
            await self._storage.prune(name, [INCOMING, *request.keep, *fetched])
            origin = (request.source, await self._storage.begin(name, request.keep))
            token = old.token if old and old[:2] == origin else secrets.token_hex(16)
            self._lineages[name] = _Lineage(request.source, INCOMING, token)
            self._grants[name] = (request.source, request.attempt)
            self._databases[name] = request.database

    def forget_incoming(self, names: Sequence[str]) -> None:
        """Revoke the sender's permission to write to the unfinished snapshots of these volumes."""
        for name in names:
            self._grants.pop(name, None)
            if name in self._lineages and self._lineages[name].snapshot == INCOMING:
                del self._lineages[name]

    def authorize(self, step: TransferStep, caller: str) -> None:
        """Raise NotAllowed unless a manager has announced this transfer."""
        if self._grants.get(step.name) != (caller, step.attempt):
            raise NotAllowed(f"the target does not expect volume {step.name}")

    async def handle(self, step: TransferStep) -> VolumeReply:
        """Serve a sender's request: check the free space, sync, or complete the snapshot."""
        name = step.name
        lineage = self._lineages[step.name]
        folder = await self._storage.data(name)
        if step.action == "rsync":
            free = await files.free_space(folder)
            if step.size + files.RESERVE > free:
                await self._discard(name)
                needed = format_bytes(step.size + files.RESERVE)
                message = f"its disk has {format_bytes(free)} free and needs {needed}"
                raise FailedPrecondition(message)
        elif step.action == "flush":
            await files.flush(folder)
        elif step.action == "seal":
            self.forget_incoming([name])
            await note_source(folder, name, lineage.source, self._databases[name])
            await self._storage.seal(name, step.attempt, step.labels)
            self._lineages[name] = lineage._replace(snapshot=str(step.attempt))
        return VolumeReply(token=lineage.token)

    async def serve_rsync(self, name: str, stream: TlsStream) -> None:
        """Let rsync write the incoming snapshot. It reports its errors to the sender."""
        folder = await self._storage.data(name)
        config = folder.with_name("rsyncd.conf")
        await trio.Path(config).write_text(_DAEMON_CONFIG)
        argv = ("rsync", "--server", "--daemon", f"--config={config}", ".")
        env = {**os.environ, "SNAPSHOT": str(folder)}
        with suppress(FailedPrecondition):
            await _run_on(stream, lambda fd: files.run(*argv, stdin=fd, stdout=fd, env=env))
        if await files.free_space(folder) < files.RESERVE // 2:
            await self._discard(name)

    async def _discard(self, name: str) -> None:
        self.forget_incoming([name])
        await self._storage.discard(name)


class VolumeSender:
    def __init__(
        self, storage: VolumeStorage, quiescer: VolumeQuiescer, modes: BackupModes, nodes: NodeCalls
    ) -> None:
        self._modes = modes
        self._storage = storage
        self._quiescer = quiescer
        self._nodes = nodes
        #: By volume and target: the receiver's token, and the signatures of the files that it has.
        self._sent: dict[str, dict[str, tuple[str, Sequence[int]]]] = {}
        #: By volume: the last snapshot of a move, and its fingerprint.
        self._moved: dict[str, tuple[int, int]] = {}

    async def send(self, request: SendVolumes) -> None:
        """Bring the incoming snapshots of the target up to date."""
        files.require_program("rsync")
        if not request.is_live:
            await self._quiescer.refuse_futile_pause(request.names, request.max_pause, "copy")
        for name in request.names:
            reply = await self._send_step(request, TransferStep("token", name, request.attempt))
            token = reply.token
            sent = self._sent.setdefault(name, {})
            if request.target not in sent or sent[request.target][0] != token:
                # The target may no longer have what was sent, so no file may be skipped.
                sent[request.target] = (token, ())
        if request.final:
            async with self._modes.entered(request.database) as mode:
                await (self._send_database(request, mode) if mode else self._send_final(request))
        elif not request.is_live:  # a database needs no short last pass, so one is enough
            await self._send_live(request)

    async def _send_database(self, request: SendVolumes, mode: BackupMode) -> None:
        """Send a snapshot of a running database, and of its other volumes, without a pause."""
        for name in request.names:
            is_data = name == mode.volume
            await self._live_pass(request, name, mode.ignores if is_data else None)
            left_out = (f"--exclude={pattern}" for pattern in mode.patterns("/") if is_data)
            folder = await self._storage.folder(name)
            await self._rsync(request, name, folder, 0, *_ONLY_DELETE, *left_out)
        async with self._storage.work_folder() as work:
            listed = b"\0".join(await mode.close(work))
            size = (await files.scan(work)).changed_size
            options = (*_LISTED, "--no-implied-dirs")
            await self._rsync(request, mode.volume, work, size, *options, listed=listed)
        for name in request.names:
            await self._seal(request, name)

    async def has_moved(self, name: str, snapshot: int) -> bool:
        """Whether a volume is unchanged since it was moved to another node as ``snapshot``."""
        self._sent.pop(name, None)
        moved_as, fingerprint = self._moved.get(name, (None, 0))
        if moved_as != snapshot:
            return False
        return (await files.scan(await self._storage.folder(name))).fingerprint == fingerprint

    async def _send_live(self, request: SendVolumes) -> None:
        names = request.names
        limit = request.max_pause
        if not limit:  # a move: check now, before its tasks are stopped in vain
            await self._storage.require_only_tasks(names)
        is_pause_short = bool(limit) and await self._quiescer.can_clone(names)
        short_pass = min(SHORT_PASS, limit / 2) if limit else SHORT_PASS
        sending = 0.0
        for _ in range(1 if is_pause_short else LIVE_PASSES):
            started_at = trio.current_time()
            sending = 0.0
            for name in names:
                sending += await self._live_pass(request, name)
                await self._send_step(request, TransferStep("flush", name, request.attempt))
            if trio.current_time() - started_at < short_pass:
                break  # the last pass will be as short, and fit into the pause
        if limit and not is_pause_short and sending > limit:  # the final pass would take as long
            raise FailedPrecondition(
                f"the files that keep changing take more than the {limit:g} s of a pause to send, "
                f"so the tasks were not paused; {PAUSE_ADVICE}"
            )

    async def _live_pass(
        self, request: SendVolumes, name: str, ignores: files.PathTest | None = None
    ) -> float:
        """Send a volume's changes while its tasks run. Returns the seconds that sending took."""
        folder = await self._storage.folder(name)
        token, signatures = self._sent[name][request.target]
        scan = await files.scan(folder, signatures, ignores)
        # A write to a mapped page that is dirty already sets no ctime. So a signature counts only
        # after a flush, for which the final pass has no time.
        if scan.changed:
            await files.flush(folder)
        started_at = trio.current_time()
        await self._send_changes(request, name, folder, scan)
        self._sent[name][request.target] = (token, scan.unchanged + scan.settled)
        return trio.current_time() - started_at

    async def _send_final(self, request: SendVolumes) -> None:
        names = request.names
        seconds = request.max_pause
        if not seconds:
            await self._storage.require_no_writer(names)
        async with self._quiescer.quiesce(
            names,
            seconds,
            purpose="copy",
            clone=bool(seconds) and await self._quiescer.can_clone(names),
            signatures={name: self._sent[name][request.target][1] for name in names},
        ) as quiesced:
            for name, folder in quiesced.folders.items():
                await self._send_changes(request, name, folder, quiesced.scans[name])
                await self._rsync(request, name, folder, 0, "--delete")
        for name, scan in quiesced.scans.items():
            await self._seal(request, name)
            self._moved[name] = (request.attempt, scan.fingerprint)

    async def _seal(self, request: SendVolumes, name: str) -> None:
        labels = await self._storage.labels(name)
        await self._send_step(request, TransferStep("seal", name, request.attempt, labels=labels))

    async def _send_changes(
        self, request: SendVolumes, name: str, folder: Path, scan: FileScan
    ) -> None:
        sent = self._sent[name]
        sent[request.target] = (sent[request.target][0], scan.unchanged)
        if listed := b"\0".join(scan.changed):
            await self._rsync(request, name, folder, scan.changed_size, *_LISTED, listed=listed)

    async def _send_step(self, request: SendVolumes, step: TransferStep) -> VolumeReply:
        target = Peer(request.target, request.addr)
        async with await self._nodes.open(target, TRANSFER, step) as stream:
            return require_success(await TRANSFER.read_reply(stream, request.addr))

    async def _rsync(
        self,
        request: SendVolumes,
        name: str,
        folder: Path,
        size: int,
        *options: str,
        listed: bytes = b"",
    ) -> None:
        async def client(fd: int) -> None:
            shell = f"--rsh=bash --norc -c 'exec 2>&-; cat <&0 >&{fd} & exec cat <&{fd}'"
            await files.run(
                *(*_RSYNC, *options, shell, f"{folder}/", "target::volume"),
                stdin=listed,
                pass_fds=[fd],
                silence=_IDLE_TIMEOUT,
                allowed=_harmless_statuses(request),
            )

        step = TransferStep("rsync", name, request.attempt, size)
        target = Peer(request.target, request.addr)
        async with await self._nodes.open(target, TRANSFER, step) as stream:
            require_success(await TRANSFER.read_reply(stream, request.addr))
            await stream.send_all(b"!")  # the reply is read, so rsync may start
            await _run_on(stream, client)


def _harmless_statuses(request: SendVolumes) -> tuple[int, ...]:
    if not request.final:
        return (_NOT_ALL_READ, _VANISHED)
    # A database's log has the removal of a file, but not all of one that could not be read.
    return (_VANISHED,) if request.is_live else ()


async def _run_on(stream: TlsStream, program: Callable[[int], Awaitable[object]]) -> None:
    """Run a program with a file descriptor that is relayed to the stream."""
    ours, theirs = socket.socketpair()
    failure: Exception | None = None

    async def relay() -> None:
        with suppress(OSError):  # the program finds its connection closed
            await bulk.relay(stream, ours)

    with ours, theirs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(relay)
            try:
                await program(theirs.fileno())
            except (FailedPrecondition, OSError) as exc:
                failure = exc
            theirs.shutdown(socket.SHUT_RDWR)
    if failure:
        raise failure
