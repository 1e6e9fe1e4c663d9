"""Reads a running database without a pause, in PostgreSQL's backup mode.

Its files may be read at any time during that mode, however torn. The *closing files* then make
them consistent: ``backup_label``, and the log that was written meanwhile. With them, a copy or a
backup is a data folder on which the plain image starts.
"""

import os
import posixpath
import re
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.folder import LOG, DataFolder, Directory, opened
from swarmlet.features.volumes.node.postgres.server import (
    PostgresServer,
    SqlSession,
    find_container,
    find_server,
)
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import postgres_settings, wal
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of

#: Seconds to wait for a database that starts, and between two looks.
_START_TIME: Final = 60.0
_START_POLL: Final = 0.5

_LABEL: Final = "backup_label"
_CONTROL: Final = "global/pg_control"

#: Not read while the database runs. They are of no use elsewhere, or among the closing files.
_LEFT_OUT: Final = (_LABEL, _CONTROL, postgres_settings.FILE, "postmaster.pid")
_EMPTIED: Final = (LOG, "pg_replslot", "base/pgsql_tmp")

#: PostgreSQL 15 has renamed the functions. These forms wait neither for a timed checkpoint nor for
#: a user's archive.
_RENAMED_IN: Final = 150_000
_START: Final = "pg_backup_start('swarmlet', true)"
_STOP: Final = "pg_backup_stop(false)"
_OLDER_START: Final = "pg_start_backup('swarmlet', true, false)"
_OLDER_STOP: Final = "pg_stop_backup(false, false)"

#: It keeps the log of a long backup, and ends with the session.
_HOLD_LOG: Final = (
    "SELECT current_setting('server_version_num')::int AS version FROM "
    "pg_create_physical_replication_slot('swarmlet_backup_' || pg_backend_pid(), true, true)"
)


class _Version(msgspec.Struct):
    version: int


class _Started(msgspec.Struct):
    first: str


class _Stopped(msgspec.Struct):
    last: str
    labelfile: str
    spcmapfile: str | None


class BackupMode:
    """A database that is in backup mode. Methods raise SwarmletError or OSError."""

    def __init__(self, folder: DataFolder, session: SqlSession, stop: str, first: str) -> None:
        self.volume = volume_of(folder.path)
        self._folder = folder
        self._session = session
        self._stop = stop
        self._first = first
        left_out = {self._in_scan(path) for path in _LEFT_OUT}
        emptied = tuple(self._in_scan(path) + b"/" for path in _EMPTIED)
        #: Whether a path of a :class:`.FileScan` of the database's volume is not to be read.
        self.ignores: files.PathTest = lambda path: path in left_out or path.startswith(emptied)

    def _in_scan(self, path: str) -> bytes:
        return os.fsencode(posixpath.join(".", self._folder.inner, path))

    def patterns(self, top: str = "") -> list[str]:
        """Patterns of the files to leave out of a backup, for rsync, restic and tar."""
        folder = re.sub(r"([\\*?\[])", r"\\\1", posixpath.join(top, self._folder.inner))
        return [
            posixpath.join(folder, path) for path in (*_LEFT_OUT, *map("{}/*".format, _EMPTIED))
        ]

    async def close(self, top: Path) -> list[bytes]:
        """End backup mode, and write the files that complete the backup below ``top``.

        Returns their paths.
        """
        control = await trio.to_thread.run_sync(self._read_control)
        # The byte before: the end's own position may be the first of the next segment.
        select = f"SELECT pg_walfile_name(lsn - 1) AS last, * FROM {self._stop}"  # noqa: S608
        stopped = await self._session.row(select, _Stopped)
        if stopped.spcmapfile:
            raise FailedPrecondition("the database has a tablespace with a LOCATION of its own")
        async with files.keeping_reserve(top):
            return await files.in_own_thread(partial(self._write, top, control, stopped))

    def _read_control(self) -> bytes:
        """Read the control file until two reads agree, since PostgreSQL may be writing it."""
        with self._folder.opened(posixpath.dirname(_CONTROL)) as folder:
            read = partial(folder.read, posixpath.basename(_CONTROL))
            control = read()
            while (again := read()) != control:
                trio.from_thread.check_cancelled()
                control = again
        return control

    def _write(self, top: Path, control: bytes, stopped: _Stopped) -> list[bytes]:
        settings = postgres_settings.ordinary(self._folder.read_settings())
        texts = {_LABEL: stopped.labelfile, postgres_settings.FILE: settings}
        contents = {path: text.encode(errors="surrogateescape") for path, text in texts.items()}
        contents[_CONTROL] = control
        for path, data in contents.items():
            self._add(top, path, data)
        with self._folder.opened(LOG) as log:
            names = self._log_files(log, stopped.last)
            for name in names:
                trio.from_thread.check_cancelled()
                self._add(top, f"{LOG}/{name}", log.read(name))
        return [self._in_scan(path) for path in (*contents, *(f"{LOG}/{n}" for n in names))]

    def _log_files(self, log: Directory, last: str) -> list[str]:
        segments = [name for name in log.written_segments() if self._first <= name <= last]
        if segments[:1] != [self._first] or segments[-1] != last:
            raise FailedPrecondition("the database has removed the log of the backup's start")
        return [*segments, *filter(wal.HISTORY.fullmatch, log.names())]

    def _add(self, top: Path, path: str, data: bytes) -> None:
        """Write one file below ``top``, owned by the database's user.

        Missing folders are created, and existing ones stay as they are.
        """
        parent, name = posixpath.split(posixpath.join(self._folder.inner, path))
        folder = ""
        for part in filter(None, parent.split("/")):
            folder = posixpath.join(folder, part)
            if not os.path.lexists(top / folder):
                with opened(top, posixpath.dirname(folder)) as above:
                    above.make_folder(part)
        with opened(top, parent) as directory:
            directory.write(name, data, owner=self._folder.owner())


class BackupModes:
    """Puts this node's databases into backup mode."""

    def __init__(self, engine: Engine, storage: VolumeStorage) -> None:
        self._engine = engine
        self._storage = storage

    @asynccontextmanager
    async def entered(self, database: DatabaseAccess | None) -> AsyncGenerator[BackupMode | None]:
        """Keep a running database in backup mode during the block.

        Yields None if its files are to be read like any others. Raises SwarmletError or OSError.
        """
        server = await self._wait_ready(database) if database and database.is_live else None
        if server is None:
            yield None
            return
        async with server.session() as session:
            is_older = (await session.row(_HOLD_LOG, _Version)).version < _RENAMED_IN
            start = _OLDER_START if is_older else _START
            started = await session.row(f"SELECT pg_walfile_name({start} + 1) AS first", _Started)
            # The database keeps all its log from now on, which must not fill its disk.
            async with files.keeping_reserve(server.folder.top):
                stop = _OLDER_STOP if is_older else _STOP
                yield BackupMode(server.folder, session, stop, started.first)

    async def _wait_ready(self, database: DatabaseAccess) -> PostgresServer | None:
        """Wait until the database accepts connections, and return its server.

        Returns None if no task runs.
        """
        volume = volume_of(database.path)
        folder = DataFolder(await self._storage.folder(volume), database.path)
        with trio.move_on_after(_START_TIME):
            while container := await find_container(self._engine, database.service_id, [volume]):
                server = await find_server(self._engine, container, folder)
                if server and server.file.has_tcp:
                    return server
                await trio.sleep(_START_POLL)
            return None
        raise FailedPrecondition("the database does not take connections yet")
