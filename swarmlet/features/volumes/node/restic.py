"""A client for a restic repository, for restic 0.12 and later.

restic saves a snapshot even if it could not read all files. So each is tagged ``unchecked:NAME``
first, and ``volume:NAME`` once it is known to be complete. Retagging needs an exclusive lock; while
another program's lock prevents that, a note marks it instead. A note is a small snapshot with a tag
such as ``confirms:ID``, which says something about another one without changing its ID.
"""

import copy
import datetime as dt
import os
import re
import shlex
import signal
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import msgspec
import trio

from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files, restic_output, vacancy
from swarmlet.features.volumes.node.stage import SavedFile
from swarmlet.model.volumes.backup_secrets import (
    CA_KEY,
    PASSWORD,
    doubt_about,
    earlier_password,
    parse_backup_secret,
)
from swarmlet.model.volumes.places import flaw_of
from swarmlet.model.volumes.requests import BackupFailure, ListedBackup, UnpausedRead
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.system_calls import memfd_create

#: restic's exit status if some files could not be read.
INCOMPLETE: Final = 3

#: The tag of a backup whose volume has taken the name of an earlier one, without its data.
NEW_VOLUME: Final = "new-volume"

#: The tag of a backup that a user has asked for.
BY_HAND: Final = "by-hand"

#: The tag of a backup that was saved although a part of the command before it has failed.
FAILED_COMMAND: Final = "failed-command"

#: The tags of a backup that was made without a pause, and after a backup command.
UNPAUSED: Final = "unpaused"
AFTER_COMMAND: Final = "after-command"

#: What it turns out to be: the kind of tag for each volume in which nothing changed meanwhile, and
#: the tag for all if no task ran either. Without them, it counts as changed.
UNCHANGED: Final = "unchanged"
STOPPED: Final = "stopped"

#: The kinds of notes: a snapshot is a complete backup, or a backup has failed its verification.
CONFIRMS: Final = "confirms"
REFUTES: Final = "refutes"

#: The kind of tag that has the processor architecture which wrote a backup's data.
ARCHITECTURE: Final = "arch"

#: The kind of tag that has the ID of the cluster which has made a backup.
MADE_BY: Final = "by"

#: The kinds of tags of a backup with a database. See :mod:`.postgres.log_repository`.
_DATABASE_TAGS: Final = ("pgdata", "series", "segment", "major", "image")

#: Idle timeouts in seconds: for restic's first request, and for work, which may compute for long.
FIRST_TIMEOUT: Final = 45.0
IDLE_TIMEOUT: Final = 300.0

#: Seconds for a cancelled restic to remove its lock.
_UNLOCK_TIME: Final = 5.0

#: The commands that lock a repository exclusively, and the seconds to remove what they have left.
_EXCLUSIVE: Final = frozenset({"tag", "forget", "prune", "rebuild-index", "repair"})
_CLEANUP_TIME: Final = 20.0

#: Files of at least this size are made sparse after a restore.
_LARGE_FILE: Final = 4 << 20


class Snapshot(msgspec.Struct):
    """An entry of ``restic snapshots``."""

    id: str
    time: str
    tags: list[str] = []
    #: The identifier before its tags were changed.
    original: str = ""
    parent: str = ""

    def values(self, kind: str) -> list[str]:
        """The values of the snapshot's tags of the form ``kind:value``."""
        return [tag.partition(":")[2] for tag in self.tags if tag.startswith(f"{kind}:")]

    def number(self, kind: str) -> int | None:
        match = re.fullmatch(r"\d{1,19}", "".join(self.values(kind)))
        return int(match[0]) if match else None

    @property
    def note(self) -> str:
        """The tag by which this snapshot confirms or refutes another one; "" if it has none."""
        return next((tag for tag in self.tags if tag.partition(":")[0] in {CONFIRMS, REFUTES}), "")

    @property
    def unconfirmed_volumes(self) -> list[str]:
        """The volumes in this snapshot, if it is only a first pass or has yet to be checked."""
        return [*self.values("warm-up"), *self.values("unchecked")]


class _Config(msgspec.Struct):
    id: str


class _Lock(msgspec.Struct):
    time: str
    hostname: str = ""


class SnapshotSummary(msgspec.Struct):
    """The last line of ``restic backup``."""

    snapshot_id: str
    total_files_processed: int = 0
    total_bytes_processed: int = 0
    files_unmodified: int = 0

    @classmethod
    def of(cls, output: bytes) -> "SnapshotSummary":
        return msgspec.json.decode(output.strip().rpartition(b"\n")[2], type=cls)


class _Statistics(msgspec.Struct):
    total_size: int = 0


class _File(msgspec.Struct):
    """A line of ``restic ls``."""

    type: str = ""
    path: str = ""
    size: int = 0
    uid: int = 0
    gid: int = 0
    mode: int = 0
    mtime: str = ""
    ctime: str = ""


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
    architecture: str = ""
    is_by_hand: bool = False
    failure: BackupFailure | None = None
    #: The values of its tags about a database, by their kinds.
    database: tuple[tuple[str, str], ...] = ()
    unpaused: UnpausedRead | None = None
    #: It is of an older release, and does not show whether it was made with a pause.
    may_be_unpaused: bool = False

    @property
    def listed(self) -> ListedBackup:
        return ListedBackup(
            id=self.id,
            data_at=self.data_at,
            postdated_to=self.postdated_to,
            names=self.names,
            is_of_new_volume=self.is_of_new_volume,
            size=self.size,
            cluster_id=self.cluster_id,
            architecture=self.architecture,
            failure=self.failure,
            unpaused=self.unpaused,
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
    """A restic repository. Methods raise FailedPrecondition, which says whose fault it is."""

    def __init__(self, location: str, secret: bytes, cache: Path) -> None:
        files.require_program("restic")
        try:
            credentials = parse_backup_secret(secret, location)
        except ValueError as exc:
            raise FailedPrecondition(str(exc)) from None
        self._location = location
        self._credentials = dict(credentials)
        #: Why the repository may be opened, but not created.
        self._mistake = flaw_of(location) or doubt_about(secret)
        self._earlier_password = earlier_password(secret)
        self._certificates = credentials.pop(CA_KEY, "")
        settings = {"RESTIC_REPOSITORY": location, "RESTIC_CACHE_DIR": str(cache)}
        # restic reads --time as local time, in which one hour of the year comes twice.
        self._env = {**os.environ, **credentials, **settings, "TZ": "UTC"}
        self._options: tuple[str, ...] = ()
        self._snapshots: list[Snapshot] = []
        #: The snapshots that the last list has lacked, because their files are garbled.
        self.unreadable: list[str] = []
        #: Further tags for the snapshots that are saved.
        self.marks: list[str] = []
        #: The tags that the last snapshot gets when it is confirmed, besides its volumes.
        self._lasting_tags: list[str] = []
        #: The names of lost machines, each with the time until which its locks count as abandoned.
        self.lost_hosts: Mapping[str, Instant] = {}

    @property
    def location(self) -> str:
        return self._location

    def with_cache(self, cache: Path) -> Self:
        """The same repository with another cache folder for restic.

        With an empty cache, restic sees only what a new machine would.
        """
        other = copy.copy(self)
        other._env = {**self._env, "RESTIC_CACHE_DIR": str(cache)}  # noqa: SLF001 - of this class
        return other

    def with_known_layout(self) -> Self:
        """The same repository, in which restic lists no folders to look for a layout of 2017."""
        other = copy.copy(self)
        other._options = ("--option=s3.layout=default",)  # noqa: SLF001 - of this class
        return other

    def below(self, path: str, password: str) -> Self:
        """Another repository in a folder of this one, which restic leaves alone."""
        other = copy.copy(self)
        other._move(f"{self._location.rstrip('/')}/{path}", password)  # noqa: SLF001 - of this class
        return other

    def _move(self, location: str, password: str) -> None:
        self._location = location
        self._env = {**self._env, "RESTIC_REPOSITORY": location, PASSWORD: password}
        self._mistake = ""
        self._earlier_password = ""

    async def read_master_key(self) -> bytes:
        """The key that all of the repository's passwords open, as JSON."""
        return await self.run("cat", "masterkey", "--no-lock", silence=FIRST_TIMEOUT)

    async def run(self, *argv: str, **options: Any) -> bytes:  # noqa: ANN401 - those of files.run
        """Run a restic command, and retry once after abandoned locks or a refused password."""
        try:
            return await self._run_once(*argv, **options)
        except WrongPassword as exc:
            if await vacancy.lacks_keys(self._location, self._credentials):
                raise FailedPrecondition(
                    f"the store has lost the files in {self._location}/keys, so no password opens "
                    "that repository; bring them back, for example from the bucket's old "
                    "versions, or name another place"
                ) from exc
            if self._earlier_password in {"", self._env[PASSWORD]}:
                raise
            # Releases up to 0.5 have made repositories with the secret's quotes in the password.
            self._env[PASSWORD] = self._earlier_password
            return await self.run(*argv, **options)
        except files.ProgramFailed as exc:
            if not restic_output.is_locked(exc.stderr):
                raise
        await self._remove_abandoned_locks()
        return await self._run_once(*argv, **options)

    async def _run_once(self, *argv: str, **options: Any) -> bytes:  # noqa: ANN401 - those of files.run
        options = {"silence": IDLE_TIMEOUT, "deliver_cancel": _interrupt, **options}
        if "--no-lock" in argv:  # it only reads, so it leaves nothing behind when it is killed
            options["is_hopeless"] = restic_output.is_hopeless
        try:
            with self._process_options() as shared:
                return await files.run("restic", *argv, *self._options, **shared, **options)
        except files.ProgramFailed as exc:
            raise _explained(exc) from exc
        except (trio.Cancelled, BaseExceptionGroup):  # the watchdog has a nursery
            # Its lock may stay, and would stop the backups of all other nodes. Only this machine
            # can tell that the process has ended, and after a drain it makes no further backup.
            if argv[0] in _EXCLUSIVE:
                with trio.move_on_after(_CLEANUP_TIME, shield=True), suppress(FailedPrecondition):
                    await self._run_once("unlock")
            raise

    async def _remove_abandoned_locks(self) -> None:
        await self._run_once("unlock")  # those of this machine's dead processes, and old ones
        if not self.lost_hosts:
            return
        idents = await self.list_files("locks")
        for ident in idents:
            output = await self._run_once("cat", "lock", ident, "--no-lock")
            lock = msgspec.json.decode(output, type=_Lock)
            if parse_instant(lock.time) > self.lost_hosts.get(lock.hostname, 0):
                return  # somebody is at work, and restic can only remove all locks or none
        if idents:
            await self._run_once("unlock", "--remove-all")

    async def list_files(self, kind: str) -> list[str]:
        """The IDs of the repository's ``locks``, ``packs`` or ``snapshots``."""
        return (await self._run_once("list", kind, "--no-lock")).decode().split()

    async def supports(self, word: str, *command: str) -> bool:
        """Whether this machine's restic has an option of a command, or a command at all."""
        return f" {word} ".encode() in await self.run(*command, "--help")

    @contextmanager
    def _process_options(self) -> Generator[dict[str, Any]]:
        """Yield the options of ``files.run`` that give restic its repository, keys and CA."""
        if not self._certificates:
            yield {"env": self._env}
            return
        # A file in memory, because a full disk must not prevent a backup.
        with os.fdopen(memfd_create("ca"), "w") as file:
            file.write(self._certificates)
            file.flush()
            # Unlike with --cacert, the CAs in the system's folder still count.
            env = {**self._env, "SSL_CERT_FILE": f"/proc/self/fd/{file.fileno()}"}
            yield {"env": env, "pass_fds": [file.fileno()]}

    # --- the repository -------------------------------------------------------------------------

    async def open(self, *, create: bool) -> str:
        """Open or create the repository, and return its ID."""
        try:
            config = await self.run("cat", "config", "--no-lock", silence=FIRST_TIMEOUT)
        except RepositoryMissing:
            if not create:
                raise
            await self._create()
            return await self.open(create=False)
        return msgspec.json.decode(config, type=_Config).id

    async def _create(self) -> None:
        if self._mistake:
            raise FailedPrecondition(f"no repository was created: {self._mistake}")
        await vacancy.clear_for_new_repository(self._location, self._credentials)
        # Version 2 would compress, but the restic of Ubuntu 22.04 cannot open it. Nobody knows
        # today on which system the backups will be needed.
        has_versions = await self.supports("--repository-version", "init")
        options = ["--repository-version=1"] if has_versions else []
        with trio.CancelScope(shield=True):  # else the next try could meet this one halfway
            await self.run("init", *options, silence=FIRST_TIMEOUT)

    async def open_known(self, ident: str, *, anew: str = "") -> str:
        """Open a repository that has had backups, and return its ID.

        That must be ``ident``, unless it is "". ``anew`` is the command with which a user begins
        another repository, if this is not one of the cluster's two.
        """
        advice = (
            "mount its storage or bring its files back; if they are lost, begin anew: "
            f"{anew or _enable_command(self._location)}"
        )
        try:
            found = await self.open(create=False)
        except WrongPassword as exc:
            if anew:
                raise  # a user may have changed the secret
            raise lost_cluster_key(self._location) from exc
        except RepositoryMissing as exc:
            raise FailedPrecondition(
                f"the repository with the earlier backups is not there; {advice} ({exc.message})"
            ) from exc
        if ident not in {"", found}:
            raise FailedPrecondition(
                f"another repository has replaced the one with the earlier backups; {advice}"
            )
        return found

    async def add_password(self, password: str) -> None:
        """Let a second password open the repository."""
        argv = ("key", "add", "--new-password-file=/dev/stdin")
        await self.run(*argv, stdin=password.encode(), silence=FIRST_TIMEOUT)

    async def snapshots(self) -> list[Snapshot]:
        """All snapshots, except the ``unreadable`` ones.

        restic succeeds even if the store gives it none of them. With such a list, a restore would
        take an older backup in silence, and what the missing ones need would be removed.
        """
        errors = ""
        for _ in range(2):  # another node may just have removed one
            warnings: list[str] = []
            argv = ("snapshots", "--json", "--no-lock")
            output = await self.run(*argv, silence=FIRST_TIMEOUT, warn=warnings.append)
            errors = "".join(warnings)
            left_out = restic_output.left_out_snapshots(errors)
            if all(left_out.values()) and not restic_output.is_list_cut(errors):
                self.unreadable = sorted(left_out)
                self._snapshots = msgspec.json.decode(output, type=list[Snapshot] | None) or []
                return self._snapshots
        raise FailedPrecondition(restic_output.explain(errors, "restic could not read all backups"))

    async def backups(self) -> list[Backup]:
        """The complete backups of all volumes, the oldest first."""
        return backups_among(await self.snapshots())

    # --- writing --------------------------------------------------------------------------------

    async def save(  # noqa: PLR0913 - options by keyword
        self,
        kind: str,
        folders: Collection[Path],
        *,
        parent: str,
        after: Instant,
        any_inode: bool = False,
        unread: int | None = None,
        warm_up: str = "",
        left_out: Iterable[str] = (),
        own_tags: Iterable[str] = (),
        **options: Any,  # noqa: ANN401 - those of files.run
    ) -> str:
        """Make a snapshot with a time later than ``after``, and return its short ID.

        Files count as unchanged if their size, inode and ctime are those in ``parent``; with
        ``any_inode``, if their size and mtime are. Exactly ``unread`` files must count so.
        ``warm_up`` is the snapshot that takes the place of this one as a parent, while it exists.
        """
        # A snapshot of a copy has other inodes than the volume, so all files would be read again.
        parent = self._first_pass_of(parent) or parent
        now = clock.wall_clock()
        postdating = time_options(after, now)
        tags = [*self.marks, f"made:{now}"] if postdating else self.marks
        tags = [*tags, *own_tags]
        if warm_up:
            tags = [*tags, f"parent:{warm_up[:8]}"]
        output = await self.run(
            *("backup", "--json", "--quiet"),
            f"--parent={parent}" if parent else "--force",
            *(["--ignore-inode"] if any_inode else []),
            *postdating,
            *(f"--exclude={pattern}" for pattern in left_out),
            *(f"--tag={tag}" for tag in tags),
            *(f"--tag={kind}:{folder.parent.name}" for folder in folders),
            *files.relative_folders(folders),
            cwd=next(iter(folders)).parents[1],
            **options,
        )
        summary = SnapshotSummary.of(output)
        skipped = summary.files_unmodified
        if unread not in {None, skipped}:  # it would have saved a placeholder's zeros
            raise FailedPrecondition(
                f"restic has taken {skipped} files from its first pass instead of {unread}; "
                "perhaps it could not read one"
            )
        self._lasting_tags = [*tags, f"size:{summary.total_bytes_processed}"]
        return summary.snapshot_id

    def _first_pass_of(self, ident: str) -> str:
        """The ID of the snapshot that was made as the first pass of this backup; "" if none."""
        named = {short for s in self._snapshots if s.id == ident for short in s.values("parent")}
        return next((s.id for s in self._snapshots if s.id[:8] in named), "")

    async def confirm(
        self,
        ident: str,
        names: Iterable[str],
        read: tuple[int, int] | None,
        late_tags: Iterable[str] = (),
    ) -> list[Backup]:
        """Mark a snapshot as a complete backup. Returns all backups, this one last."""
        tags = [*(f"volume:{name}" for name in names), *self._lasting_tags, *late_tags]
        if read:
            tags.append(f"read:{read[0]}-{read[1]}")
        with suppress(FailedPrecondition):  # another program's lock may forbid it for long
            await self.run("tag", f"--set={','.join(tags)}", ident)
        for is_last_try in (False, True):
            # restic tag ends with 0 even if it changed nothing, so only the list is a proof.
            backups = await self.backups()
            # New tags give a snapshot a new ID.
            own = [s.id for s in self._snapshots if (s.original or s.id).startswith(ident)]
            if made := next((backup for backup in backups if backup.id in own), None):
                return [*(backup for backup in backups if backup != made), made]
            if own and not is_last_try:
                await self.add_note(f"{CONFIRMS}:{own[0]}")
        raise FailedPrecondition(f"the repository does not list the new snapshot {ident[:8]}")

    async def add_note(self, tag: str) -> None:
        """Record a tag in a tiny snapshot of its own, since retagging needs an exclusive lock."""
        argv = ("backup", "--quiet", "--stdin", "--stdin-filename=note", f"--tag={tag}")
        await self.run(*argv, stdin=f"{tag}\n".encode())

    async def forget(
        self, names: Collection[str], backups: Sequence[Backup], expired: Collection[str]
    ) -> None:
        """Remove expired backups, and these volumes' snapshots that were never confirmed."""
        kept = {backup.id for backup in backups}.difference(expired)
        # Without the first pass of the latest backup, the next one would read all files again.
        latest = [b.id for b in backups if not set(names).isdisjoint(b.names)][-1:]
        kept.update(filter(None, map(self._first_pass_of, latest)))
        ids = []
        for snapshot in self._snapshots:
            # A note stays as long as its backup, which may not count without it.
            is_idle_note = bool(snapshot.note) and snapshot.note.partition(":")[2] not in kept
            # A backup that a note has confirmed still has the tag ``unchecked``.
            is_own = not set(snapshot.unconfirmed_volumes).isdisjoint(names)
            is_leftover = is_own and snapshot.id not in kept
            if snapshot.id in expired:
                ids.append(snapshot.id)
            elif (is_idle_note or is_leftover) and not self.unreadable:
                # An unreadable snapshot may be the note of a leftover, or the backup of a note.
                ids.append(snapshot.id)
        # A prune is slow. A leftover alone is not worth one: it mostly shares a backup's data.
        await self.remove(ids, prunes=bool(expired))

    async def remove(self, idents: Collection[str], *, prunes: bool, repacks: bool = True) -> None:
        """Remove snapshots; with ``prunes``, also the data that no other snapshot needs.

        Without ``repacks``, such data stays as long as it shares a file with needed data.
        """
        if not idents:
            return
        # Not "forget --prune": restic 0.18 then deletes the data of a snapshot that it has failed
        # to remove, and that is still listed as a backup.
        await self.run("forget", *idents)
        # A machine that counts as lost may only be cut off, and still prune without its lock. Each
        # of two prunes would delete what the other has just written.
        if prunes and not self.lost_hosts:
            await self.run("prune", *([] if repacks else ["--max-unused=unlimited"]))

    # --- reading --------------------------------------------------------------------------------

    async def restore(self, backup: Backup, names: Collection[str], folder: Path) -> list[str]:
        """Write some volumes of a backup into a folder; returns warnings."""
        options = [f"--exclude=/{name}" for name in backup.names if name not in names]
        has_holes = await self.supports("--sparse", "restore")
        if has_holes:
            options.append("--sparse")
            too_large = []
        else:  # this restic writes a sparse file at its full size, which may not fit on the disk
            too_large = await self._too_large(backup, names, folder)
        options += (f"--exclude={_as_pattern(file.path)}" for file in too_large)
        async with files.keeping_reserve(folder):
            await self.run(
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
            await self.run("restore", "--verify", "--no-lock", *options, backup.id)

    async def saved_files(self, ident: str) -> dict[str, SavedFile]:
        """The regular files of a snapshot, by their paths."""
        return {
            file.path: SavedFile(file.size, parse_instant(file.mtime))
            for file in await self._entries(ident)
            if file.type == "file"
        }

    async def changed_volumes(self, backup: Backup) -> tuple[str, ...]:
        """The volumes of a backup with a file or folder that changed after restic had begun."""
        changed = set[str]()
        for file in await self._entries(backup.id):
            name, _, inner = file.path.removeprefix("/").partition("/")
            if inner and parse_instant(file.ctime) > backup.data_at:
                changed.add(name)
        return tuple(name for name in backup.names if name in changed)

    async def _entries(self, ident: str) -> Iterator[_File]:
        lines = (await self.run("ls", "--json", "--no-lock", ident)).splitlines()
        return (msgspec.json.decode(line, type=_File) for line in lines)

    async def _too_large(self, backup: Backup, names: Collection[str], folder: Path) -> list[_File]:
        """The largest files of a backup that must be excluded for the rest to fit on the disk."""
        room = await files.free_space(folder) - 2 * files.RESERVE
        if backup.size is not None and backup.size <= room:
            return []  # to count its files, restic would load the index and each folder
        output = await self.run("stats", "--json", "--no-lock", backup.id)
        if msgspec.json.decode(output, type=_Statistics).total_size <= room:
            return []
        listed = await self._entries(backup.id)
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
        # No process waits for dd. With 3>&1 it holds the output's pipe open until it has written
        # all, and files.run reads that pipe to its end.
        script = (
            'exec restic dump --no-lock "$1" "$2" > '
            '>(exec dd of="$3" bs=64K iflag=fullblock conv=sparse,excl status=none 3>&1)'
        )
        argv = ("bash", "--norc", "-c", script, "restic", backup.id, file.path, str(target))
        with self._process_options() as shared:
            await files.run(*argv, silence=IDLE_TIMEOUT, **shared)
        if (await target.stat()).st_size != file.size:
            raise FailedPrecondition(f"{file.path} could not be written in full")
        await trio.to_thread.run_sync(_set_attributes, Path(target), file)


class RepositoryMissing(FailedPrecondition):
    """The store has clearly answered that a restic repository does not exist."""


class WrongPassword(FailedPrecondition):
    """No key of a restic repository fits the password."""


def lost_cluster_key(location: str) -> WrongPassword:
    """The error for one of the cluster's two repositories, whose passwords no user has typed."""
    return WrongPassword(
        f"a password of the cluster no longer opens {location}: the store has lost a file in its "
        f"folder keys, or has another repository there; run {_enable_command(location)}"
    )


def _enable_command(location: str) -> str:
    return f"swarmlet backup enable {shlex.quote(location.rpartition('/')[0])}"


def _explained(failure: files.ProgramFailed) -> FailedPrecondition:
    """The error that says whose fault a failure of restic is."""
    errors = failure.stderr
    ending = failure.ending
    if isinstance(failure, files.ProgramStalled) and not errors:
        ending = f"the store does not answer: {ending}"
    message = restic_output.explain(errors, ending)
    if restic_output.has_no_config(errors):
        return RepositoryMissing(message)
    if restic_output.is_wrong_password(errors):
        return WrongPassword(message)
    return files.ProgramFailed(message, failure.status, errors)


async def _interrupt(process: trio.Process) -> None:
    """Stop restic with SIGINT first: before 0.17, any other signal leaves its lock behind."""
    process.send_signal(signal.SIGINT)
    await trio.sleep(_UNLOCK_TIME)
    process.kill()


def _as_pattern(path: str) -> str:
    """The pattern of restic that matches only this path."""
    return re.sub(r"([\\*?\[])", r"\\\1", path)


def backups_among(snapshots: Sequence[Snapshot]) -> list[Backup]:
    """The snapshots that are complete backups of volumes, the oldest first."""
    notes = {snapshot.note for snapshot in snapshots}
    confirmed = {snapshot.id for snapshot in snapshots if snapshot.values("volume")}
    backups = []
    for snapshot in snapshots:
        is_confirmed = f"{CONFIRMS}:{snapshot.id}" in notes
        if names := snapshot.values("unchecked" if is_confirmed else "volume"):
            backup = _to_backup(snapshot, tuple(names))
            if f"{REFUTES}:{snapshot.id}" in notes:
                backup = backup._replace(failure=BackupFailure.VERIFICATION)
            backups.append(_with_pause_mark(backup, snapshot, confirmed))
    return sorted(backups, key=lambda backup: backup.rank)


def unpaused_read(tags: Collection[str], names: Iterable[str]) -> UnpausedRead | None:
    """What a backup's tags say of it, if a task could write while its files were read."""
    if UNPAUSED not in tags or STOPPED in tags:
        return None
    changed = tuple(name for name in names if f"{UNCHANGED}:{name}" not in tags)
    return UnpausedRead(changed, after_command=AFTER_COMMAND in tags)


def _with_pause_mark(backup: Backup, snapshot: Snapshot, confirmed: Collection[str]) -> Backup:
    """Mark a backup that was made without a pause. ``confirmed`` has the IDs of other backups."""
    if UNPAUSED in snapshot.tags:
        return backup._replace(unpaused=unpaused_read(snapshot.tags, backup.names))
    # Older releases have no tag. With a pause, 0.6 began the snapshot after the time of ``read``.
    if backup.read is None or not backup.read[0] <= backup.data_at < backup.read[1]:
        return backup
    # Up to 0.5 it began within that time, but with a first pass as its parent. That is gone by
    # now, and cannot be told from a backup that has expired.
    if snapshot.parent and snapshot.parent not in confirmed:
        return backup._replace(may_be_unpaused=True)
    return backup._replace(unpaused=UnpausedRead(backup.names, after_command=None))


def latest_of_each(names: Collection[str], backups: Sequence[Backup], since: int) -> set[str]:
    """The ID of the latest backup of each of these volumes, unless it ranks before ``since``.

    Else an expired backup in an old copy of the repository would pass for a new one.
    """
    recent = (backup for backup in backups if backup.rank >= since)
    latest = {name: backup.id for backup in recent for name in backup.names}
    return {latest[name] for name in names if name in latest}


def _to_backup(snapshot: Snapshot, names: tuple[str, ...]) -> Backup:
    date = parse_instant(snapshot.time)
    backup = Backup(
        id=snapshot.id,
        data_at=date,
        names=names,
        read=_read_times(snapshot),
        is_of_new_volume=NEW_VOLUME in snapshot.tags,
        size=snapshot.number("size"),
        cluster_id="".join(snapshot.values(MADE_BY)),
        architecture="".join(snapshot.values(ARCHITECTURE)),
        is_by_hand=BY_HAND in snapshot.tags,
        failure=BackupFailure.COMMAND if FAILED_COMMAND in snapshot.tags else None,
        database=tuple((kind, value) for kind in _DATABASE_TAGS for value in snapshot.values(kind)),
    )
    if (made := snapshot.number("made")) is not None:
        return backup._replace(data_at=Instant(made), postdated_to=date)
    return backup


def _read_times(snapshot: Snapshot) -> tuple[int, int] | None:
    match = re.fullmatch(r"(\d+)-(\d+)", "".join(snapshot.values("read")))
    return (int(match[1]), int(match[2])) if match else None


def _set_attributes(path: Path, file: _File) -> None:
    os.chown(path, file.uid, file.gid)
    path.chmod(file.mode & 0o777)
    changed = parse_instant(file.mtime)
    os.utime(path, ns=(changed, changed))
