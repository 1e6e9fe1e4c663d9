"""Talks to the PostgreSQL in a task's container, through the ``psql`` of its image."""

import socket
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple, TypeVar

import msgspec
import trio

from swarmlet.agent.task_ports import socket_of
from swarmlet.engine.client import Engine, OutputReader, run_attached
from swarmlet.engine.core import convert
from swarmlet.engine.core.volumes import is_stopped
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres.folder import DataFolder, ServerFile
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.databases import DatabaseFinding, find_data, volume_of
from swarmlet.runtime.clock import SECOND

_Row = TypeVar("_Row")

#: Timeout in seconds for a short command in the container.
_TIMEOUT: Final = 30.0

_LAST_BYTES: Final = slice(-2000, None)

#: The bytes of the longest answer to a query.
_MAX_ROW: Final = 1 << 22

#: The superuser, as the entry point of the official images makes it.
_LOGIN: Final = """\
PGUSER=${POSTGRES_USER:-postgres} PGPASSWORD=${POSTGRES_PASSWORD-}
[ -z "${POSTGRES_USER_FILE-}" ] || PGUSER=$(cat "$POSTGRES_USER_FILE")
[ -z "${POSTGRES_PASSWORD_FILE-}" ] || PGPASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
"""

#: A user's own timeouts must not end a backup, which can take hours.
_PSQL: Final = f"""{_LOGIN}\
export PGUSER PGPASSWORD PGAPPNAME=swarmlet PGCONNECT_TIMEOUT=10
export PGOPTIONS="-c statement_timeout=0 -c idle_session_timeout=0 -c client_min_messages=error $2"
exec psql -XAtqw -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "$0" -d "dbname=postgres replication=$1"
"""

#: A question that comes every few seconds must not flood the server's log.
_QUIET: Final = (
    "-c log_statement=none -c log_min_duration_statement=-1 -c log_duration=off -c jit=off"
)


class DatabaseLogin(msgspec.Struct, frozen=True):
    user: str
    password: str


class DatabaseContainer(NamedTuple):
    """The running container of a database's task."""

    id: str
    pid: int
    started_at: int
    #: Its ``PGDATA``, and the paths of all its mounts.
    data_folder: str
    targets: frozenset[str]
    shows_ports: bool
    image_id: str

    def finding(self, mounts: Mapping[str, str]) -> DatabaseFinding:
        finding = find_data(self.data_folder, mounts, self.targets)
        if finding.error or self.shows_ports:
            return finding
        return DatabaseFinding(finding.path, "it runs in the host's network, or in a sandbox")

    def has_written(self, file: ServerFile) -> bool:
        """Whether this container wrote this ``postmaster.pid``, and not an earlier one."""
        return file.started_at >= self.started_at // SECOND - 1

    async def runs(self, file: ServerFile) -> bool:
        """Whether the server of a ``postmaster.pid`` is a living process of this container.

        A container's script may go on after its server was killed. Raises OSError.
        """
        # A sandbox does not show its processes.
        sign = f"root/proc/{file.pid}/cwd" if self.shows_ports else "ns/net"
        return self.has_written(file) and await trio.Path(f"/proc/{self.pid}/{sign}").exists()


async def find_container(
    engine: Engine, service_id: str, names: Collection[str]
) -> DatabaseContainer | None:
    """The running task of a service on these volumes. Raises SwarmletError."""
    for listed in await engine.volume_users(names):
        is_own = (listed.get("Labels") or {}).get(convert.SERVICE_LABEL) == service_id
        if is_own and convert.task_id_of(listed) and not is_stopped(listed):
            return running_container(await engine.inspect(listed["Id"]))
    return None


def running_container(details: Json) -> DatabaseContainer | None:
    container = convert.parse_container(details)
    if not container.running:
        return None
    return DatabaseContainer(
        id=container.id,
        pid=container.pid,
        started_at=container.started_at,
        data_folder=container.pgdata,
        targets=container.mount_paths,
        shows_ports=container.shows_ports,
        image_id=details.get("Image", ""),
    )


class SqlSession:
    """One ``psql``. Whatever its session holds in the database ends with it."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._output = OutputReader(aiter(stream))
        self._unread = b""

    async def row(self, select: str, kind: type[_Row], *, after: str = "") -> _Row:
        """Run the statement ``after``, then a query, and return the query's only row.

        Raises FailedPrecondition.
        """
        text = f"{after};\nSELECT row_to_json(answer) FROM ({select}) answer;\n"
        complaints: list[str] = []
        try:
            await self._stream.send_all(text.encode())
            async for chunk in self._output:
                *lines, self._unread = (self._unread + chunk)[-_MAX_ROW:].split(b"\n")
                for line in lines:
                    if line.startswith(b"{"):
                        return msgspec.json.decode(line.decode(errors="replace"), type=kind)
                    complaints = [*complaints[-3:], line.decode(errors="replace").strip()]
        except (trio.BrokenResourceError, msgspec.DecodeError) as exc:
            complaints.append(str(exc))
        raise FailedPrecondition(" ".join(complaints)[:400].strip() or "psql has ended")


class PostgresServer:
    """A server that takes connections. Methods raise SwarmletError or OSError."""

    def __init__(
        self, engine: Engine, container: DatabaseContainer, folder: DataFolder, file: ServerFile
    ) -> None:
        self._engine = engine
        self.container = container
        self.folder = folder
        self.file = file

    async def is_running(self) -> bool:
        """Whether the server still runs, judged by its PID file and its container.

        No connection is opened, because clients may have used them all.
        """
        with suppress(OSError):
            if await trio.to_thread.run_sync(self.folder.ready_server) == self.file:
                return await self.container.runs(self.file)
        return False

    @asynccontextmanager
    async def session(
        self, *, is_quiet: bool = False, as_sender: bool = False
    ) -> AsyncGenerator[SqlSession]:
        """Log in. ``as_sender`` takes one of the connections that are kept for replication."""
        replication = "database" if as_sender else "false"
        argv = ("sh", "-c", _PSQL, str(self.file.port), replication, _QUIET if is_quiet else "")
        exec_id = await self._engine.create_exec(self.container.id, argv, stdin=True)
        async with await self._engine.attach_exec(exec_id) as stream:
            yield SqlSession(stream)

    async def login(self) -> DatabaseLogin:
        output = await self._run(f'{_LOGIN}printf "%s\\n%s" "$PGUSER" "$PGPASSWORD"')
        user, _, password = output.partition("\n")
        return DatabaseLogin(user, password)

    async def reload(self) -> None:
        """Make the server reload its settings.

        This sends a signal, because waiting commits may hold all connections.
        """
        uid, _ = await trio.to_thread.run_sync(self.folder.owner)
        await self._run(f"kill -HUP {self.file.pid}", user=str(uid))

    async def connect(self) -> socket.socket:
        """Connect from inside the container, whence the official images allow replication."""

        def connect() -> socket.socket:
            with socket_of(self.container.pid, socket.AF_INET) as sock:
                sock.settimeout(_TIMEOUT)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.connect(("127.0.0.1", self.file.port))
                return sock.dup()

        return await trio.to_thread.run_sync(connect, abandon_on_cancel=True)

    async def _run(self, script: str, user: str = "") -> str:
        exec_id = await self._engine.create_exec(self.container.id, ("sh", "-c", script), user=user)
        status, output = await run_attached(self._engine, exec_id, _TIMEOUT, _LAST_BYTES)
        if status != 0:
            reason = " ".join(output.split())[-200:] or "it does not end"
            raise FailedPrecondition(f"a command in the database's container has failed: {reason}")
        return output


async def find_server(
    engine: Engine, container: DatabaseContainer, folder: DataFolder
) -> PostgresServer | None:
    """A container's server; None while it starts or stops. Raises OSError."""
    file = await trio.to_thread.run_sync(folder.ready_server)
    if file is None or not container.has_written(file):
        return None
    return PostgresServer(engine, container, folder, file)


async def may_write(
    engine: Engine, storage: VolumeStorage, service_id: str, folder: DataFolder
) -> bool:
    """Whether a data folder's own server runs, or else no container can write to its volume.

    Any other program may be moving or replacing the files, as an upgrade does. Raises
    SwarmletError or OSError.
    """
    volumes = [volume_of(folder.path)]
    if not await storage.writers(volumes):
        return True
    container = await find_container(engine, service_id, volumes)
    file = await trio.to_thread.run_sync(folder.server_file)
    return bool(container and file and await container.runs(file))
