"""Asks a running database every few seconds for its settings, and for commits that wait."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import msgspec
import trio

from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres.server import PostgresServer, SqlSession
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.postgres_examination import DatabaseSession, Examination
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two examinations, and for the answer to one.
_EVERY: Final = 2.0
_TIMEOUT: Final = 20.0

#: Seconds for which one session is used. A session costs far more than a question, but only a new
#: one shows that swarmlet can still log in.
_SESSION_TIME: Final = 30.0

_SCOPED_NAMES: Final = ", ".join(f"'{name}'" for name in postgres_settings.UNFIT_FOR_COPIES)

#: The files come first: only after reading them does the session know what awaits a restart.
_EXAMINATION: Final = f"""\
SELECT ARRAY(SELECT json_strip_nulls(to_json(line)) FROM (SELECT lower(name) AS name,
    setting AS value, sourcefile AS file, sourceline AS number, applied AS is_applied, error
    FROM pg_file_settings ORDER BY seqno) line) AS lines,
  (SELECT json_strip_nulls(json_object_agg(lower(name), json_build_object(
    'value', setting, 'source', source, 'awaits_restart', pending_restart)))
    FROM pg_settings WHERE source <> 'default' OR pending_restart) AS settings,
  ARRAY(SELECT json_strip_nulls(json_build_object(
    'name', lower(split_part(entry, '=', 1)), 'value', split_part(entry, '=', 2),
    'database_id', setdatabase::bigint, 'database', datname,
    'role_id', setrole::bigint, 'role', rolname))
    FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase
    LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) entry
    WHERE lower(split_part(entry, '=', 1)) IN ({_SCOPED_NAMES})
    ORDER BY setdatabase, setrole) AS scoped,
  (SELECT json_strip_nulls(json_build_object('file', current_setting('hba_file'),
    'number', line_number, 'error', coalesce(error, 'it is not valid')))
    FROM pg_hba_file_rules WHERE type IS NULL LIMIT 1) AS access_error,
  ARRAY(SELECT concat_ws(' ', pid, backend_xid) FROM pg_stat_activity
    WHERE wait_event = 'SyncRep') AS waiting,
  (SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')) AS synchronous,
  EXISTS (SELECT FROM pg_locks JOIN pg_database d ON d.oid = objid
    WHERE classid = 'pg_database'::regclass AND datname = current_database()
    AND mode IN ('ShareLock', 'AccessExclusiveLock')) AS is_in_the_way,
  coalesce(pg_read_file('postmaster.opts', 0, 1000000, true), '') AS command,
  (SELECT system_identifier::text FROM pg_control_system()) AS system,
  current_setting('server_version_num') AS version, pg_is_in_recovery() AS is_standby,
  extract(epoch FROM clock_timestamp())::float8 AS at"""  # noqa: S608

_SESSIONS: Final = """\
SELECT ARRAY(SELECT json_build_object('database_id', datid::bigint, 'role_id', usesysid::bigint,
    'began_at', extract(epoch FROM backend_start)::float8)
  FROM pg_stat_activity WHERE backend_type = 'client backend' AND application_name <> 'swarmlet'
  AND datid IS NOT NULL AND usesysid IS NOT NULL) AS sessions"""


class _Sessions(msgspec.Struct):
    sessions: list[DatabaseSession]


async def _examine(session: SqlSession) -> Examination:
    """Raises FailedPrecondition."""
    with trio.move_on_after(_TIMEOUT):
        return await session.row(_EXAMINATION, Examination)
    raise FailedPrecondition("it does not answer")


async def client_sessions(session: SqlSession) -> list[DatabaseSession]:
    """The sessions of all clients but swarmlet. Raises FailedPrecondition."""
    with trio.move_on_after(_TIMEOUT):
        return (await session.row(_SESSIONS, _Sessions)).sessions
    raise FailedPrecondition("it does not answer")


@asynccontextmanager
async def _logged_in(server: PostgresServer) -> AsyncGenerator[tuple[SqlSession, Examination]]:
    """Yield a new session with its first examination."""
    refusals: list[FailedPrecondition] = []
    # Waiting commits may hold all connections, but none of those for replication.
    for as_sender in (False, True):
        async with server.session(is_quiet=True, as_sender=as_sender) as session:
            try:
                examination = await _examine(session)
            except FailedPrecondition as exc:
                refusals.append(exc)
                continue
            yield session, examination
            return
    raise refusals[0]


async def examine_once(server: PostgresServer) -> Examination:
    """Raises SwarmletError or OSError."""
    async with _logged_in(server) as (_, examination):
        return examination


class Examiner:
    """Examines one server, and passes each answer to ``take``, with the session that gave it.

    Methods raise SwarmletError or OSError.
    """

    def __init__(
        self, server: PostgresServer, take: Callable[[Examination, SqlSession], Awaitable[None]]
    ) -> None:
        self._server = server
        self._take = take
        self._wakeup = Wakeup()

    def hurry(self) -> None:
        """Have the next examination now."""
        self._wakeup.set()

    async def run_session(self) -> None:
        """Log in, and examine the server until it is time for a new session."""
        end = trio.current_time() + _SESSION_TIME
        async with _logged_in(self._server) as (session, first):
            examination = first
            while True:
                await self._take(examination, session)
                # DROP DATABASE and its like wait 5 s for the other sessions to end, and then fail.
                if examination.is_in_the_way or trio.current_time() >= end:
                    return
                await self._wakeup.wait_until(trio.current_time() + _EVERY)
                self._wakeup.clear()
                examination = await _examine(session)
