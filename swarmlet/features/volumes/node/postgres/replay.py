"""Replays a log onto a data folder, with the PostgreSQL of the service's image.

PostgreSQL takes the first missing or damaged record for the end of the log, and succeeds. So the
position at which it has stopped is compared with the last one that the files have.
"""

import datetime as dt
import os
import posixpath
import shutil
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory, opened
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramRunner
from swarmlet.model.volumes import postgres_settings, wal
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.runtime.clock import SECOND, Instant

#: Without a server, so that nothing connects and no extension starts its jobs. With another value
#: of ``track_commit_timestamp``, PostgreSQL would delete the times that it has kept.
_SCRIPT: Final = """\
tracks=$(pg_controldata | sed -n 's/^track_commit_timestamp setting: *//p')
exec postgres --single -c track_commit_timestamp="$tracks" "$@" template1 </dev/null
"""

#: The service's own settings may name files that are not there, or ask for all of the memory.
_SETTINGS: Final = {
    "config_file": "/dev/null",
    "lc_messages": "C",
    "shared_buffers": "128MB",
    "huge_pages": "off",
    "shared_preload_libraries": "",
    "session_preload_libraries": "",
    "hot_standby": "off",
    "max_prepared_transactions": "1000",
    "wal_keep_size": f"{postgres_settings.KEPT_LOG}MB",
    "restore_command": "test -e /swarmlet/log/%f && cp /swarmlet/log/%f %p",
    "recovery_end_command": "",
    "recovery_target_action": "promote",
    "recovery_target_timeline": "latest",
}

#: PostgreSQL knows that it has reached a moment only if a later commit follows.
_NO_LATER_COMMIT: Final = "recovery ended before configured recovery target was reached"


class _LogEnd(NamedTuple):
    timeline: str
    position: int


def container_name(volume: str) -> str:
    return f"swarmlet-replay-{volume}"


class Replay:
    """One replay onto a folder that nothing else uses. Methods raise SwarmletError or OSError."""

    def __init__(
        self, runner: ProgramRunner, database: DatabaseAccess, folder: DataFolder, work: Path
    ) -> None:
        self._runner = runner
        self._database = database
        self._folder = folder
        self._work = work

    async def run(self, name: str, log: Path, until: Instant | None = None) -> str:
        """Replay the segments in ``log`` in a container of this ``name``, and begin a timeline.

        Returns why the replay has ended too early; "" if it has not.
        """
        end = await files.in_own_thread(partial(self._prepare, log))
        if until is not None and await self._recover(name, _target(until)):
            return ""
        await self._recover(name, {})
        reached = await files.in_own_thread(partial(self._end_of, end.timeline))
        if reached >= end.position:
            return ""
        return (
            f"the database's log has a gap or is damaged: the replay has ended at "
            f"{wal.format_position(reached)}, before {wal.format_position(end.position)}"
        )

    async def _recover(self, name: str, target: dict[str, str]) -> bool:
        """Run PostgreSQL. False if the log has no commit after the target."""
        settings = (f"--{key}={value}" for key, value in (_SETTINGS | target).items())
        program = Program(
            name=name,
            script=_SCRIPT,
            arguments=list(settings),
            variables={
                "PGDATA": posixpath.join("/swarmlet/data", self._folder.inner),
                "LC_ALL": "C",
            },
            writable={"/swarmlet/data": self._folder.top},
            readable={"/swarmlet/log": self._work / "log", "/etc/passwd": self._work / "passwd"},
            owner=await files.in_own_thread(self._folder.owner),
        )
        end = await self._runner.run(self._database, program)
        if end.status and not (target and _NO_LATER_COMMIT in end.output):
            raise FailedPrecondition(f"the database's log cannot be replayed: {end.complaint}")
        return not end.status

    def _prepare(self, source: Path) -> _LogEnd:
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
            return _end_of_log(log)

    def _end_of(self, timeline: str) -> int:
        """The position at which the replay has left a timeline."""
        newest = wal.timeline_of(self._folder.last_segment().name)
        with self._folder.opened(LOG) as log:
            return wal.branch_point(log.read_text(f"{newest}.history"), timeline)


def _target(moment: Instant) -> dict[str, str]:
    seconds, rest = divmod(moment, SECOND)
    time = dt.datetime.fromtimestamp(seconds, dt.UTC).replace(microsecond=rest // 1000)
    return {"recovery_target_time": f"{time:%Y-%m-%d %H:%M:%S.%f}+00"}


def _useful_segments(log: Directory, own: Directory) -> list[str]:
    """The files of a log, except those of which the data folder has more. These would hide it."""
    own_names = own.written_segments()
    useful = []
    for name in log.written_segments():
        segment = name.removesuffix(wal.PARTIAL)
        if segment in own_names:
            own_length = wal.end_of(segment, own.read(segment)).length
            if wal.end_of(segment, log.read(name)).length <= own_length:
                continue
        useful.append(name)
    return useful


def _end_of_log(log: Directory) -> _LogEnd:
    """The position that a replay must reach. One record can fill several segments."""
    for name in reversed(log.written_segments()):
        segment = name.removesuffix(wal.PARTIAL)
        if position := wal.end_of(segment, log.read(name)).position:
            return _LogEnd(wal.timeline_of(segment), position)
    return _LogEnd("0", 0)
