"""Replays a log onto a data folder, with the PostgreSQL of the service's image.

PostgreSQL takes the first missing or damaged record for the end of the log, and succeeds. So the
position at which it has stopped is compared with the last one that the files have.
"""

import datetime as dt
import os
import posixpath
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory, opened
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramEnd, ProgramRunner
from swarmlet.model.volumes import postgres_settings, wal
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.runtime.clock import SECOND, Instant

#: Without a server, so that nothing connects and no extension starts its jobs. With another value
#: of ``track_commit_timestamp``, PostgreSQL would delete the times that it has kept.
_SCRIPT: Final = """\
tracks=$(pg_controldata | sed -n 's/^track_commit_timestamp setting: *//p')
exec postgres --single -c track_commit_timestamp="$tracks" "$@" template1 </dev/null
"""

#: PostgreSQL stops before the first commit after a moment. But DROP DATABASE destroys before it
#: commits. So if the log has one, this prints where to stop instead: after the last commit before
#: the moment. It takes the moment, a timeline, and the positions between which to look.
_FIND_DROP: Final = r"""
moment=$1 timeline=$2 start=$3 end=$4
dump() { pg_waldump -p /swarmlet/log -t "$timeline" -s "$start" -e "$end" "$@" 2>/dev/null; }
[ -n "$(dump -r Database | sed -n '/desc: DROP /p')" ] || exit 0
dump -n 1 | sed -n 's/.* lsn: \([^,]*\),.*/before \1/p'
commit='s/.* lsn: \([^,]*\),.*desc: COMMIT[^-]* \([0-9]*-[^U]*\) UTC.*/\1 \2/p'
dump -r Transaction | sed -n "$commit" | {
  while read -r position time && ! [ "$time" \> "$moment" ]; do last=$position; done
  [ -z "${last-}" ] || echo "after $last"
}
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
    #: All records before this position are whole.
    position: int
    #: The position up to which the files are written.
    written: int


class Moment(NamedTuple):
    """The time at which a replay stops, and a log segment that was begun before that time."""

    at: Instant
    segment: str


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

    async def run(self, log: Path, moment: Moment | None = None) -> str:
        """Replay the segments in ``log``, and begin a new timeline.

        Returns why the replay has ended too early; "" if it has not.
        """
        end = await files.in_own_thread(partial(self._prepare, log))
        if moment and await self._recover(await self._target(moment, end)):
            return ""
        await self._recover({})
        reached = await files.in_own_thread(partial(self._end_of, end.timeline))
        if reached >= end.position:
            return ""
        return (
            f"the database's log has a gap or is damaged: the replay has ended at "
            f"{wal.format_position(reached)}, before {wal.format_position(end.position)}"
        )

    async def _target(self, moment: Moment, end: _LogEnd) -> dict[str, str]:
        """The settings with which PostgreSQL stops at a moment."""
        seconds, rest = divmod(moment.at, SECOND)
        time = dt.datetime.fromtimestamp(seconds, dt.UTC).replace(microsecond=rest // 1000)
        text = f"{time:%Y-%m-%d %H:%M:%S.%f}"
        start = await files.in_own_thread(partial(self._start_of, moment.segment, end.timeline))
        if start is not None:
            positions = map(wal.format_position, (start, end.written))
            ended = await self._run(_FIND_DROP, [text, str(int(end.timeline, 16)), *positions])
            for side, position in re.findall(r"(?m)^(before|after) (\w+/\w+)$", ended.output)[-1:]:
                is_inclusive = "on" if side == "after" else "off"
                return {"recovery_target_lsn": position, "recovery_target_inclusive": is_inclusive}
        return {"recovery_target_time": f"{text}+00"}

    async def _recover(self, target: dict[str, str]) -> bool:
        """Run PostgreSQL. False if the log has no commit after the target."""
        settings = [f"--{key}={value}" for key, value in (_SETTINGS | target).items()]
        end = await self._run(_SCRIPT, settings)
        if end.status and not ("recovery_target_time" in target and _NO_LATER_COMMIT in end.output):
            raise FailedPrecondition(f"the database's log cannot be replayed: {end.complaint}")
        return not end.status

    async def _run(self, script: str, arguments: list[str]) -> ProgramEnd:
        data = posixpath.join("/swarmlet/data", self._folder.inner)
        program = Program(
            name=self._name,
            script=script,
            arguments=arguments,
            variables={"PGDATA": data, "LC_ALL": "C", "TZ": "UTC"},
            writable={"/swarmlet/data": self._folder.top},
            readable={"/swarmlet/log": self._work / "log", "/etc/passwd": self._work / "passwd"},
            owner=await files.in_own_thread(self._folder.owner),
        )
        return await self._runner.run(self._database, program)

    def _start_of(self, segment: str, timeline: str) -> int | None:
        """The log position of the first prepared segment from ``segment`` and ``timeline`` on."""
        with opened(self._work / "log") as log:
            segments = log.written_segments()
        later = (name for name in segments if name >= max(segment, timeline))
        return next((segments[name].position for name in later), None)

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


def _useful_segments(log: Directory, own: Directory) -> list[str]:
    """The log's segments, except those of which the data folder has at least as much.

    In a replay, such a file would hide the folder's own.
    """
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
    for name, header in reversed(log.written_segments().items()):
        segment = name.removesuffix(wal.PARTIAL)
        end = wal.end_of(segment, log.read(name))
        if end.position:
            # The last record may end with zeros, which look unwritten.
            pages = -(-end.length // header.page_size)
            written = header.position + pages * header.page_size
            return _LogEnd(wal.timeline_of(segment), end.position, written)
    return _LogEnd("0", 0, 0)
