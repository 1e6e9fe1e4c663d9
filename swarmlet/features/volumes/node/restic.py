"""A client for a restic repository, for restic 0.12 and later.

restic saves a snapshot even if it could not read all files. So each is tagged ``unchecked:NAME``
first, and ``volume:NAME`` once it is known to be complete. Retagging needs an exclusive lock; while
a lost node's lock prevents that, a small snapshot tagged ``confirms:ID`` marks it instead.
"""

import datetime as dt
import os
import re
import signal
from collections.abc import Collection, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import trio

from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.model.volumes.labels import CA_KEY, parse_backup_secret
from swarmlet.model.volumes.requests import ListedBackup
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, Instant

#: restic's exit status if some files could not be read.
INCOMPLETE: Final = 3

#: The tag of a backup whose volume has taken the name of an earlier one, without its data.
NEW_VOLUME: Final = "new-volume"

#: The kind of tag that has the ID of the cluster which has made a backup.
MADE_BY: Final = "by"

#: Idle timeouts in seconds: for restic's first request, and for work, which may compute for long.
FIRST_TIMEOUT: Final = 45.0
IDLE_TIMEOUT: Final = 300.0

#: The error text of all versions for a missing repository. Only 0.17 and later have an exit status
#: for it, and they retry for 15 minutes if a bucket is missing.
_NO_REPOSITORY: Final = re.compile("unable to open config file|bucket does not exist")

#: Go's reason for refusing a server's certificate.
_UNTRUSTED: Final = re.compile(r"x509: .*?(?= Is there a repository| Stat\(| Fatal:|$)")

#: Seconds for a cancelled restic to remove its lock.
_UNLOCK_TIME: Final = 5.0

#: The commands that lock a repository exclusively, and the seconds to remove what they have left.
_EXCLUSIVE: Final = frozenset({"tag", "forget"})
_CLEANUP_TIME: Final = 20.0

#: Files of at least this size are made sparse after a restore.
_LARGE_FILE: Final = 4 << 20


class _Snapshot(msgspec.Struct):
    id: str
    time: str
    tags: list[str] = []
    #: The identifier before its tags were changed.
    original: str = ""

    def values(self, kind: str) -> list[str]:
        """The values of the snapshot's tags of the form ``kind:value``."""
        return [tag.partition(":")[2] for tag in self.tags if tag.startswith(f"{kind}:")]

    def number(self, kind: str) -> int | None:
        match = re.fullmatch(r"\d{1,19}", "".join(self.values(kind)))
        return int(match[0]) if match else None


class _Config(msgspec.Struct):
    id: str


class SnapshotSummary(msgspec.Struct):
    """The last line of ``restic backup``."""

    snapshot_id: str
    total_files_processed: int = 0
    total_bytes_processed: int = 0

    @classmethod
    def of(cls, output: bytes) -> "SnapshotSummary":
        return msgspec.json.decode(output.strip().rpartition(b"\n")[2], type=cls)


class _Statistics(msgspec.Struct):
    total_size: int = 0


class _File(msgspec.Struct):
    """A line of ``restic ls``."""

    path: str = ""
    size: int = 0
    uid: int = 0
    gid: int = 0
    mode: int = 0
    mtime: str = ""


class Backup(NamedTuple):
    """A complete restic snapshot. ``read`` is when reading its files began and ended."""

    id: str
    data_at: Instant
    names: tuple[str, ...]
    read: tuple[int, int] | None
    #: The later date that restic has for it, because the backup before it is dated in the future.
    postdated_to: Instant = Instant(0)
    is_of_new_volume: bool = False
    size: int | None = None
    cluster_id: str = ""

    @property
    def listed(self) -> ListedBackup:
        return ListedBackup(
            self.id, self.data_at, self.names, self.is_of_new_volume, self.size, self.cluster_id
        )

    @property
    def rank(self) -> Instant:
        """Its date in the repository, which gives the order in which backups were made."""
        return self.postdated_to or self.data_at


def time_options(latest: Instant, now: Instant) -> tuple[str, ...]:
    """The restic options that date a backup after the latest one, even if a clock was wrong.

    The order of backups decides which ones expire, and which one is restored.
    """
    if latest < now:
        return ()
    date = dt.datetime.fromtimestamp(latest // SECOND + 1, dt.UTC)
    return (f"--time={date:%Y-%m-%d %H:%M:%S}",)


class Repository:
    """A restic repository. Methods raise FailedPrecondition with restic's error message."""

    def __init__(self, location: str, secret: bytes, cache: Path) -> None:
        files.require_program("restic")
        try:
            credentials = parse_backup_secret(secret, location)
        except ValueError as exc:
            raise FailedPrecondition(str(exc)) from None
        self._certificates = credentials.pop(CA_KEY, "")
        settings = {"RESTIC_REPOSITORY": location, "RESTIC_CACHE_DIR": str(cache)}
        # restic reads --time as local time, in which one hour of the year comes twice.
        self._env = {**os.environ, **credentials, **settings, "TZ": "UTC"}
        self._snapshots: list[_Snapshot] = []
        #: Further tags for the snapshots that are saved.
        self.marks: list[str] = []
        #: The tags that the last snapshot gets when it is confirmed, besides its volumes.
        self._lasting_tags: list[str] = []

    async def _run(self, *argv: str, silence: float = IDLE_TIMEOUT, **options: Any) -> bytes:  # noqa: ANN401 - those of files.run
        if options.get("process_group") is None:  # else paused tasks would wait for its end
            options["deliver_cancel"] = _interrupt
        try:
            with self._process_options() as shared:
                return await files.run("restic", *argv, silence=silence, **shared, **options)
        except files.ProgramFailed as exc:
            # restic reports this as a missing repository, and a user would be told to begin anew.
            if refusal := _UNTRUSTED.search(exc.stderr):
                raise FailedPrecondition(_describe_untrusted(refusal[0])) from exc
            if "already locked" in exc.stderr:
                message = (
                    f"{exc.message}; the lock of a process that has ended lapses in 30 minutes"
                )
                raise files.ProgramFailed(message, exc.status, exc.stderr) from exc
            raise
        except (trio.Cancelled, BaseExceptionGroup):  # the watchdog has a nursery
            # Its lock may stay, and would stop the backups of all other nodes. Only this machine
            # can tell that the process has ended, and after a drain it makes no further backup.
            if argv[0] in _EXCLUSIVE:
                with trio.move_on_after(_CLEANUP_TIME, shield=True), suppress(FailedPrecondition):
                    await self._run("unlock")
            raise

    @contextmanager
    def _process_options(self) -> Generator[dict[str, Any]]:
        """The options of ``files.run`` that give restic its place, its keys and a private CA."""
        if not self._certificates:
            yield {"env": self._env}
            return
        # A file in memory, because a full disk must not prevent a backup.
        with os.fdopen(os.memfd_create("ca"), "w") as file:
            file.write(self._certificates)
            file.flush()
            # Unlike with --cacert, the CAs in the system's folder still count.
            env = {**self._env, "SSL_CERT_FILE": f"/proc/self/fd/{file.fileno()}"}
            yield {"env": env, "pass_fds": [file.fileno()]}

    # --- the repository -------------------------------------------------------------------------

    async def open(self, *, create: bool) -> str:
        """Open or create the repository for writing, and return its ID."""
        try:
            config = await self._run("cat", "config", "--no-lock", silence=FIRST_TIMEOUT)
        except files.ProgramFailed as exc:
            if not is_missing(exc):
                raise
            if not create:
                raise RepositoryMissing(exc.message) from exc
            with trio.CancelScope(shield=True):  # a key without its config ruins the next try
                await self._run("init", silence=FIRST_TIMEOUT)
            return await self.open(create=False)
        await self._run("unlock")  # only the locks of dead processes
        return msgspec.json.decode(config, type=_Config).id

    async def open_known(self, ident: str) -> None:
        """Open a repository of the cluster's backups for writing. It must have this ID."""
        advice = "mount or restore its storage, or begin anew: swarmlet backup enable PLACE"
        try:
            found = await self.open(create=False)
        except RepositoryMissing as exc:
            raise FailedPrecondition(
                f"the repository of the cluster's backups is not there; {advice} ({exc.message})"
            ) from exc
        if found != ident:
            raise FailedPrecondition(
                f"another repository has replaced that of the cluster's backups; {advice}"
            )

    async def add_password(self, password: str) -> None:
        """Let a second password open the repository."""
        argv = ("key", "add", "--new-password-file=/dev/stdin")
        await self._run(*argv, stdin=password.encode(), silence=FIRST_TIMEOUT)

    async def _list_snapshots(self) -> list[_Snapshot]:
        output = await self._run("snapshots", "--json", "--no-lock", silence=FIRST_TIMEOUT)
        self._snapshots = msgspec.json.decode(output, type=list[_Snapshot] | None) or []
        return self._snapshots

    async def backups(self) -> list[Backup]:
        """The complete backups of all volumes, the oldest first."""
        await self._list_snapshots()
        confirmed = {ident for s in self._snapshots for ident in s.values("confirms")}
        complete = [
            _to_backup(snapshot, tuple(names))
            for snapshot in self._snapshots
            if (names := snapshot.values("unchecked" if snapshot.id in confirmed else "volume"))
        ]
        return sorted(complete, key=lambda backup: backup.rank)

    # --- writing --------------------------------------------------------------------------------

    async def save(
        self,
        kind: str,
        folders: Collection[Path],
        *,
        parent: str,
        after: Instant,
        **options: Any,  # noqa: ANN401 - those of files.run
    ) -> str:
        """Make a snapshot with a time later than ``after``, and return its short ID.

        Files count as unchanged if their size, inode and ctime are those in ``parent``.
        """
        now = clock.wall_clock()
        postdating = time_options(after, now)
        tags = [*self.marks, f"made:{now}"] if postdating else self.marks
        output = await self._run(
            *("backup", "--json", "--quiet"),
            f"--parent={parent}" if parent else "--force",
            *postdating,
            *(f"--tag={tag}" for tag in tags),
            *(f"--tag={kind}:{folder.parent.name}" for folder in folders),
            *files.relative_folders(folders),
            cwd=next(iter(folders)).parents[1],
            **options,
        )
        summary = SnapshotSummary.of(output)
        self._lasting_tags = [*tags, f"size:{summary.total_bytes_processed}"]
        return summary.snapshot_id

    async def confirm(
        self, ident: str, names: Iterable[str], read: tuple[int, int] | None
    ) -> list[Backup]:
        """Mark a snapshot as a complete backup. Returns all backups, this one last."""
        tags = [f"volume:{name}" for name in names] + self._lasting_tags
        if read:
            tags.append(f"read:{read[0]}-{read[1]}")
        with suppress(FailedPrecondition):  # the lock of a lost node forbids it for 30 minutes
            await self._run("tag", f"--set={','.join(tags)}", ident)
        for is_last_try in (False, True):
            # restic tag ends with 0 even if it changed nothing, so only the list is a proof.
            backups = await self.backups()
            # New tags give a snapshot a new ID.
            own = [s.id for s in self._snapshots if (s.original or s.id).startswith(ident)]
            if made := next((backup for backup in backups if backup.id in own), None):
                return [*(backup for backup in backups if backup != made), made]
            if own and not is_last_try:
                # A second snapshot needs no exclusive lock, and can vouch for the first.
                argv = ("backup", "--quiet", "--stdin", "--stdin-filename=confirmation")
                await self._run(*argv, f"--tag=confirms:{own[0]}", stdin=b"complete\n")
        raise FailedPrecondition(f"the repository does not list the new snapshot {ident[:8]}")

    async def forget(
        self, names: Collection[str], backups: Sequence[Backup], expired: Collection[str]
    ) -> None:
        """Remove expired backups, and these volumes' snapshots that were never confirmed."""
        kept = {backup.id for backup in backups}.difference(expired)
        ids = []
        for snapshot in self._snapshots:
            # A confirmation stays as long as its backup, which would not count without it.
            confirms_nothing = any(ident not in kept for ident in snapshot.values("confirms"))
            # A backup that a second snapshot has confirmed still has the tag ``unchecked``.
            is_leftover = snapshot.id not in kept and _is_unconfirmed(snapshot, names)
            if snapshot.id in expired or confirms_nothing or is_leftover:
                ids.append(snapshot.id)
        if not ids:
            return
        # A prune is slow. A leftover alone is not worth one: it mostly shares a backup's data.
        options = ["--prune"] if expired else []
        await self._run("forget", *options, *ids)

    # --- reading --------------------------------------------------------------------------------

    async def restore(self, backup: Backup, names: Collection[str], folder: Path) -> list[str]:
        """Write some volumes of a backup into a folder; returns warnings."""
        options = [f"--exclude=/{name}" for name in backup.names if name not in names]
        has_holes = b"--sparse" in await self._run("restore", "--help")
        if has_holes:
            options.append("--sparse")
            too_large = []
        else:  # this restic writes a sparse file at its full size, which may not fit on the disk
            too_large = await self._too_large(backup, names, folder)
        options += (f"--exclude={_as_pattern(file.path)}" for file in too_large)
        async with files.keeping_reserve(folder):
            await self._run(
                "restore", "--verify", "--no-lock", *options, backup.id, f"--target={folder}"
            )
            if not has_holes:
                await files.dig_holes(folder, _LARGE_FILE)
            for file in too_large:
                await self._restore_with_holes(backup, file, folder)
        left_out = "came back without extended attributes and hard links; restic 0.15 keeps them"
        return [f"sparse file {file.path} {left_out}" for file in too_large]

    async def restore_path(self, backup: Backup, path: Path, folder: Path) -> None:
        """Write one file or folder of a backup below a folder; nothing if the backup lacks it."""
        options = (f"--include={_as_pattern(str(path))}", f"--target={folder}")
        async with files.keeping_reserve(folder):
            await self._run("restore", "--verify", "--no-lock", *options, backup.id)

    async def _too_large(self, backup: Backup, names: Collection[str], folder: Path) -> list[_File]:
        """The largest files of a backup that must be excluded for the rest to fit on the disk."""
        room = await files.free_space(folder) - 2 * files.RESERVE
        if backup.size is not None and backup.size <= room:
            return []  # to count its files, restic would load the index and each folder
        output = await self._run("stats", "--json", "--no-lock", backup.id)
        if msgspec.json.decode(output, type=_Statistics).total_size <= room:
            return []
        lines = (await self._run("ls", "--json", "--no-lock", backup.id)).splitlines()
        listed = (msgspec.json.decode(line, type=_File) for line in lines)
        own = [file for file in listed if file.size and file.path.split("/")[1] in names]
        excess = sum(file.size for file in own) - room
        chosen = list[_File]()
        for file in sorted(own, key=lambda file: file.size, reverse=True):
            if excess > 0 and file.size >= _LARGE_FILE:
                chosen.append(file)
                excess -= file.size
        return chosen

    async def _restore_with_holes(self, backup: Backup, file: _File, folder: Path) -> None:
        target = trio.Path(folder, file.path.lstrip("/"))
        await target.parent.mkdir(parents=True, exist_ok=True)
        script = (
            'exec restic dump --no-lock "$1" "$2" > '
            '>(exec dd of="$3" bs=64K iflag=fullblock conv=sparse,excl status=none)'
        )
        argv = ("bash", "--norc", "-c", script, "restic", backup.id, file.path, str(target))
        with self._process_options() as shared:
            await files.run(*argv, silence=IDLE_TIMEOUT, **shared)
        if (await target.stat()).st_size != file.size:
            raise FailedPrecondition(f"{file.path} could not be written in full")
        await trio.to_thread.run_sync(_set_attributes, Path(target), file)


class RepositoryMissing(FailedPrecondition):
    """A restic repository does not exist, or cannot be reached."""


def is_missing(failure: files.ProgramFailed) -> bool:
    """Whether restic has found no repository, or could not reach it."""
    return _NO_REPOSITORY.search(failure.stderr) is not None


def is_wrong_password(failure: files.ProgramFailed) -> bool:
    return "wrong password" in failure.stderr  # only 0.17 and later have an exit status for it


async def _interrupt(process: trio.Process) -> None:
    """Stop restic with SIGINT first: before 0.17, any other signal leaves its lock behind."""
    process.send_signal(signal.SIGINT)
    await trio.sleep(_UNLOCK_TIME)
    process.kill()


def _as_pattern(path: str) -> str:
    """The pattern of restic that matches only this path."""
    return re.sub(r"([\\*?\[])", r"\\\1", path)


def _describe_untrusted(reason: str) -> str:
    message = f"the S3 server's certificate is not trusted ({reason})"
    if "unknown authority" in reason:
        message += "; if it has a private CA, add the CA's certificate (PEM) to the backup's secret"
    return message


def _is_unconfirmed(snapshot: _Snapshot, names: Collection[str]) -> bool:
    return not {*snapshot.values("warm-up"), *snapshot.values("unchecked")}.isdisjoint(names)


def _to_backup(snapshot: _Snapshot, names: tuple[str, ...]) -> Backup:
    date = parse_instant(snapshot.time)
    is_of_new_volume = NEW_VOLUME in snapshot.tags
    backup = Backup(snapshot.id, date, names, _read_times(snapshot))
    backup = backup._replace(is_of_new_volume=is_of_new_volume, size=snapshot.number("size"))
    backup = backup._replace(cluster_id="".join(snapshot.values(MADE_BY)))
    if (made := snapshot.number("made")) is not None:
        return backup._replace(data_at=Instant(made), postdated_to=date)
    return backup


def _read_times(snapshot: _Snapshot) -> tuple[int, int] | None:
    match = re.fullmatch(r"(\d+)-(\d+)", "".join(snapshot.values("read")))
    return (int(match[1]), int(match[2])) if match else None


def _set_attributes(path: Path, file: _File) -> None:
    os.chown(path, file.uid, file.gid)
    path.chmod(file.mode & 0o777)
    changed = parse_instant(file.mtime)
    os.utime(path, ns=(changed, changed))
