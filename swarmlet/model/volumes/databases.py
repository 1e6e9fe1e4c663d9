"""What the leader asks of the node of a database, and what that node reports.

docs/design/postgres.md has the rules. A *term* is one attempt of a copy to have all commits.
"""

import posixpath
import shlex
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

import msgspec

from swarmlet.model.specs import ContainerSpec, ServiceSpec
from swarmlet.model.volumes import postgres_settings
from swarmlet.runtime.clock import Instant


class DatabaseAccess(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node needs to copy, back up or replay a database."""

    service_id: str = ""
    #: The data folder: the name of its volume, and the path from there.
    path: str = ""
    series: str = ""
    #: Files are read in PostgreSQL's backup mode. Otherwise its tasks are paused, like any others.
    is_live: bool = False
    #: The ID of the service's image on the node that gets the request, and its runtime.
    image: str = ""
    runtime: str = ""
    #: For a backup: the image that has last run the database, as its service names it. Since 0.7.
    reference: str = ""
    #: For a failover: refuse it unless the replay reaches the end of the received log.
    must_be_complete: bool = False
    #: See :class:`ServerSetup`.
    extension_settings: dict[str, str] = {}


class LogReceiver(msgspec.Struct, frozen=True, kw_only=True):
    """A copy's node, to which the database sends its log."""

    node_id: str
    addr: str
    term: int
    snapshot: int
    #: The managers may let it take over, so only they may end the wait of commits for it.
    may_take_over: bool


class LogPlace(msgspec.Struct, frozen=True, kw_only=True):
    """The repository in which a database's log is saved, and its latest backup there."""

    repository: str
    repository_id: str
    secret: bytes
    backup_id: str
    #: See :attr:`.BackUpVolumes.lost_hosts`.
    lost_hosts: dict[str, Instant] = {}
    #: Each node can restore pieces with additions. Since 0.7.
    takes_additions: bool = False


class DatabaseOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The leader's instructions to a database's node: where to send and save its log."""

    names: tuple[str, ...]
    #: A fencing token: the version of the group.
    attempt: int
    service_id: str
    #: The database is to be an ordinary one again.
    is_over: bool = False
    #: By path in the container: the volume that is mounted there, with its subpath.
    mounts: dict[str, str] = {}
    #: See :attr:`DatabaseAccess.path`. While it is "", the node only looks for the folder.
    path: str = ""
    series: str = ""
    receivers: tuple[LogReceiver, ...] = ()
    #: The database has backups, or is about to, so it must keep its log for a while.
    saves_log: bool = False
    log_place: LogPlace | None = None


class DatabaseFinding(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a running database has its data, or why it cannot be protected."""

    path: str = ""
    error: str = ""
    #: Why its commits cannot wait for a copy, although its log can be read.
    obstacle: str = ""
    #: What else is wrong with its settings, such as a file that the server would reject.
    warning: str = ""
    #: Why its commits hang.
    hang: str = ""
    #: The ID that ``initdb`` has given to the data; "" until the server is examined.
    system: str = ""
    #: It has unlogged tables, which are empty after a failover or a restore.
    has_unlogged: bool = False


class ServerSetup(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a database's server was started, as far as a replay of its log depends on that."""

    #: A digest of its image, version and settings.
    digest: str
    #: When it started, in seconds. While no server runs, files can change without any log.
    started_at: int = 0
    #: Its settings that load extensions, whose records the log may have.
    extension_settings: dict[str, str] = {}


class DatabaseReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The replication status that a database's node reports to the leader.

    Each copy that receives the log is identified by the number (term) of its stream.
    """

    #: None while no database runs, or it has only just started.
    finding: DatabaseFinding | None = None
    #: Commits wait for these. The ``complete`` ones also have all earlier commits.
    required: frozenset[int] = frozenset()
    complete: frozenset[int] = frozenset()
    #: These have stopped receiving while the database takes commits.
    lost: frozenset[int] = frozenset()
    #: Why a receiver has been failing for a while.
    failures: dict[int, str] = {}
    #: Why the log does not reach its repository; None before the first try.
    log_error: str | None = None
    #: The latest backup, if the saved log does not follow it.
    unreached_backup: str = ""
    #: The database is behind the log that was saved of it, as on a disk from a snapshot.
    has_gone_back: bool = False
    #: The latest backup and the saved log have all commits before this time; 0 if that is unknown.
    saved_until: Instant = Instant(0)
    #: None until the server is examined.
    setup: ServerSetup | None = None


def volume_of(path: str) -> str:
    """The volume that has a database's data folder."""
    return path.partition("/")[0]


def inner_path(path: str) -> str:
    """The path of a database's data folder from the top of its volume; "" for the top."""
    return path.partition("/")[2]


def find_data(folder: str, mounts: Mapping[str, str], targets: Collection[str]) -> DatabaseFinding:
    """Find a container's ``PGDATA`` in its volumes. ``targets`` are the paths of all its mounts."""
    if not posixpath.isabs(folder):
        return DatabaseFinding(error="its image does not set PGDATA, as the official images do")
    folder = posixpath.normpath(folder)
    above = (t for t in {*targets, *mounts} if posixpath.commonpath([t, folder]) == t)
    target = max(above, key=len, default="")
    if target not in mounts:
        return DatabaseFinding(error=f"its data folder {folder} is in no named local volume")
    path = posixpath.join(mounts[target], posixpath.relpath(folder, target))
    return DatabaseFinding(posixpath.normpath(path))


def looks_like_postgres(container: ContainerSpec) -> bool:
    """Whether an image's name is that of PostgreSQL, or of a well-known image built on it."""
    name = container.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    return name in {"postgres", "postgis", "pgvector", "timescaledb", "pgautoupgrade"}


def spec_obstacles(spec: ServiceSpec, *, has_copies: bool) -> Iterator[str]:
    """What keeps a database from being protected, as far as its service's spec shows that."""
    container = spec.task_template.container
    variables = dict(entry.partition("=")[::2] for entry in container.env)
    if variables.get("POSTGRES_INITDB_WALDIR"):
        yield "POSTGRES_INITDB_WALDIR puts the log outside of the data folder"
    if "PGDATA" in variables:
        named = {posixpath.normpath(m.target): m.source for m in container.mounts if m.source}
        binds = {posixpath.normpath(m.target) for m in container.mounts if m.type != "volume"}
        volumes = {target: name for target, name in named.items() if target not in binds}
        yield from filter(None, [find_data(variables["PGDATA"], volumes, binds).error])
    settings = _settings_in([*container.command, *container.args])
    yield from filter(None, [postgres_settings.obstacle_to_log(settings)])
    yield from filter(None, [postgres_settings.obstacle_to_keeping(settings)])
    if has_copies and "synchronous_standby_names" in settings:
        yield postgres_settings.FIXED_STANDBYS
    elif has_copies:
        yield from filter(None, [postgres_settings.obstacle_to_waiting(settings)])


def _settings_in(arguments: list[str]) -> dict[str, str]:
    """The settings on a server's command line, which may be one text for a shell."""
    words = []
    for argument in arguments:
        with suppress(ValueError):
            words += shlex.split(argument)
    return postgres_settings.in_command(words)
