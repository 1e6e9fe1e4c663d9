"""Replays a log onto a data folder, with the PostgreSQL of the service's image.

PostgreSQL takes the first missing or damaged record for the end of the log, and succeeds. So the
position at which it has stopped is compared with that of the last record in the files.
"""

import os
import posixpath
import re
import shutil
import stat
from collections.abc import Collection, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import tablespaces
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory, opened
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramEnd, ProgramRunner
from swarmlet.model.volumes import postgres_settings, wal
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.wal_records import LogEnd, RecordReader
from swarmlet.runtime.clock import Instant

#: Without a server, so that nothing connects and no extension starts its jobs. With another value
#: of ``track_commit_timestamp``, PostgreSQL would delete the times that it has kept.
#: It opens a database only after the replay, so it does not matter if template1 was dropped.
_SCRIPT: Final = """\
tracks=$(pg_controldata | sed -n 's/^track_commit_timestamp setting: *//p')
postgres --single -c track_commit_timestamp="$tracks" "$@" template1 </dev/null && exit
state=$(pg_controldata | sed -n 's/^Database cluster state: *//p')
[ "$state" = 'shut down' ] && ! [ -e "$PGDATA/recovery.signal" ]
"""

#: The only settings of a replay. The service's own may end it early, as the ``recovery_target``
#: that another tool has left behind; they may name files that are not there, or take all memory.
_SETTINGS: Final = {
    "lc_messages": "C",
    "shared_buffers": "128MB",
    "huge_pages": "off",
    "hot_standby": "off",
    "max_prepared_transactions": "1000",
    "wal_keep_size": f"{postgres_settings.KEPT_LOG}MB",
    "restore_command": "test -e /swarmlet/log/%f && cp /swarmlet/log/%f %p",
    "recovery_target_action": "promote",
    "recovery_target_timeline": "latest",
}

#: The settings that load or configure extensions, whose own names have a dot.
_READING_NAMES: Final = (*postgres_settings.FOR_READING, r"\w+\.[\w.]+")
_READING_LINE: Final = re.compile(rf"(?im)^[ \t]*(?:{'|'.join(_READING_NAMES)})[ \t=].*$")
_SETTINGS_FILES: Final = ("postgresql.conf", postgres_settings.FILE)
_SETTINGS_PATH: Final = "/swarmlet/settings"


def container_name(volume: str) -> str:
    return f"swarmlet-replay-{volume}"


class Replay:
    """One replay onto a folder that nothing else uses, in a container called ``name``.

    Methods raise SwarmletError or OSError.
    """

    def __init__(
        self,
        runner: ProgramRunner,
        database: DatabaseAccess,
        folder: DataFolder,
        work: Path,
        name: str,
    ) -> None:
        self._name = name
        self._runner = runner
        self._database = database
        self._folder = folder
        self._work = work

    async def run(
        self, log: Path, moment: Instant | None = None, *, is_streamed: bool = False
    ) -> str:
        """Replay the segments in ``log``, all or up to a moment, and begin a new timeline.

        The log ``is_streamed`` if a receiver has written it. Returns why the replay has ended too
        early; "" if it has not.
        """
        await files.in_own_thread(partial(self._prepare, log))
        end = await files.in_own_thread(partial(_end_of_log, log, is_streamed=is_streamed))
        stop = await files.in_own_thread(partial(self._stop_for, moment)) if moment else 0
        if stop:  # PostgreSQL fails if it does not get there
            position = wal.format_position(stop)
            await self._recover(
                {"recovery_target_lsn": position, "recovery_target_inclusive": "no"}
            )
            return ""
        await self._recover({})
        reached = await files.in_own_thread(partial(self._end_of, end.timeline))
        if reached >= end.position:
            return ""
        return (
            f"the database's log has a gap or is damaged: the replay has ended at "
            f"{wal.format_position(reached)}, before {wal.format_position(end.position)}"
        )

    @contextmanager
    def _whole_log(self) -> Generator[RecordReader]:
        """Yield a reader of the data folder's own log, continued by the one to replay."""
        with opened(self._work / "log") as log, self._folder.opened(LOG) as own:
            saved = log.written_segments()
            yield RecordReader(
                own.written_segments() | saved,
                lambda name: log.read(name) if name in saved else own.read(name),
            )

    def _stop_for(self, moment: Instant) -> int:
        with self._folder.opened(LOG) as own:
            # The files are consistent only with the log that was saved together with them.
            earliest = RecordReader(own.written_segments(), own.read).end().position
        with self._whole_log() as reader:
            return reader.stop_for(moment, earliest)

    async def _recover(self, target: dict[str, str]) -> None:
        """Run PostgreSQL; with the database's extensions and tablespaces only if it fails without.

        Few extensions have records of their own, and many do not load outside of their service.
        Finding the tablespaces takes longer than the replay.
        """
        run = partial(self._run, _SETTINGS | target)
        ended = await run("", ())
        locations = await files.in_own_thread(self._tablespace_locations) if ended.status else ()
        if locations:
            ended = await run("", locations)
        if ended.status and (reading := await files.in_own_thread(self._reading_settings)):
            ended = await run(reading, locations)
        if ended.status:
            raise FailedPrecondition(f"the database's log cannot be replayed: {ended.complaint}")
        await files.in_own_thread(partial(tablespaces.settle, self._folder))

    def _tablespace_locations(self) -> Collection[str]:
        with self._whole_log() as reader:
            return reader.tablespace_locations()

    def _reading_settings(self) -> str:
        """The user's settings that load extensions, as the text of a settings file."""
        with self._folder.opened() as folder:
            texts = [folder.read_text(name) for name in _SETTINGS_FILES if _is_file(folder, name)]
        text = "".join(f"{line}\n" for each in texts for line in _READING_LINE.findall(each))
        # Last, so that they count: the files are older, and lack the command's and mounted ones.
        for name, value in self._database.extension_settings.items():
            quoted = value.replace("\\", "\\\\").replace("'", "''")
            text += f"{name} = '{quoted}'\n"
        return text

    async def _run(
        self, options: dict[str, str], settings_text: str, locations: Collection[str]
    ) -> ProgramEnd:
        # Anew for each run: the one before may have put a link in the place of a folder.
        folders = await files.in_own_thread(partial(tablespaces.provide, self._folder, locations))
        data = posixpath.join("/swarmlet/data", self._folder.inner)
        readable = {"/swarmlet/log": self._work / "log", "/etc/passwd": self._work / "passwd"}
        readable |= await files.in_own_thread(partial(self._settings_mounts, data, settings_text))
        settings = options | {"config_file": _SETTINGS_PATH}
        program = Program(
            name=self._name,
            script=_SCRIPT,
            arguments=[f"--{key}={value}" for key, value in settings.items()],
            variables={"PGDATA": data, "LC_ALL": "C", "TZ": "UTC"},
            writable=folders | {"/swarmlet/data": self._folder.top},
            readable=readable,
            owner=await files.in_own_thread(self._folder.owner),
        )
        return await self._runner.run(self._database, program)

    def _settings_mounts(self, data: str, text: str) -> dict[str, Path]:
        """Write the replay's file of settings, and return the mounts that make it the only one."""
        file = self._work / "settings"
        file.write_text(self._size_settings() + text, errors="surrogateescape")
        file.chmod(0o644)
        mounts = {_SETTINGS_PATH: file}
        with self._folder.opened() as folder:
            # PostgreSQL reads this file whatever it is told. A mount hides it, and leaves nothing
            # to put back after a crash.
            if _is_file(folder, postgres_settings.FILE):
                mounts[posixpath.join(data, postgres_settings.FILE)] = file
        return mounts

    def _size_settings(self) -> str:
        """Limits for the size of the log. PostgreSQL refuses its own if the segments are large."""
        with self._folder.opened(LOG) as log:
            sizes = [header.size >> 20 for header in log.written_segments().values()]
        least = 2 * max(sizes, default=0)
        return f"min_wal_size = {max(least, 80)}MB\nmax_wal_size = {max(least, 1024)}MB\n"

    def _prepare(self, source: Path) -> None:
        uid, gid = self._folder.owner()
        # PostgreSQL wants a name for its user, which a service's ``user`` may not have.
        passwd = self._work / "passwd"
        passwd.write_text(f"postgres:x:{uid}:{gid}::/:/bin/sh\n")
        passwd.chmod(0o644)
        self._folder.make_ordinary()
        with self._folder.opened() as folder:
            folder.remove("postmaster.pid")
            folder.remove("standby.signal")
            folder.write("recovery.signal", b"")
            with folder.below("pg_replslot") as slots:  # their readers follow the former timeline
                for slot in slots.names():
                    shutil.rmtree(slot, dir_fd=slots.descriptor)
        target = self._work / "log"
        target.mkdir()
        with opened(source) as log, self._folder.opened(LOG) as own:
            for name in (*filter(wal.HISTORY.fullmatch, log.names()), *_useful_segments(log, own)):
                link = target / name.removesuffix(wal.PARTIAL)
                if not os.path.lexists(link):  # a whole segment comes before its partial file
                    os.link(name, link, src_dir_fd=log.descriptor, follow_symlinks=False)
                    os.chown(link, uid, gid, follow_symlinks=False)
            os.chown(target, uid, gid)

    def _end_of(self, timeline: str) -> int:
        """The position at which the replay has left a timeline."""
        newest = wal.timeline_of(self._folder.last_segment().name)
        with self._folder.opened(LOG) as log:
            return wal.branch_point(log.read_text(f"{newest}.history"), timeline)


def _end_of_log(folder: Path, *, is_streamed: bool) -> LogEnd:
    with opened(folder) as log:
        return RecordReader(log.written_segments(), log.read).end(is_streamed=is_streamed)


def _is_file(folder: Directory, name: str) -> bool:
    return name in folder.names() and stat.S_ISREG(folder.status(name).st_mode)


def _useful_segments(log: Directory, own: Directory) -> list[str]:
    """The log's segments, except those of which the data folder has at least as much.

    In a replay, such a file would hide the folder's own.
    """
    own_names = own.written_segments()
    useful = []
    for name in log.written_segments():
        segment = name.removesuffix(wal.PARTIAL)
        if segment in own_names:
            own_length = wal.written_length(segment, own.read(segment))
            if wal.written_length(segment, log.read(name)) <= own_length:
                continue
        useful.append(name)
    return useful
