"""Contexts: named addresses of clusters, and the choice of the one that a command uses.

Each is a private folder in ``contexts`` of the user's configuration folder, with ``context.json``
and, for ``tcp://``, the certificates. It is created atomically by a rename. The file ``context``
holds the name set by ``context use``.
"""

import json
import os
import re
import shutil
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.cli.errors import BadValue, CliError, NoSuchObject
from swarmlet.client.dial import DEFAULT_SOCKET, DaemonAddress, SshAddress, TlsAddress
from swarmlet.runtime import durable

#: The built-in context: this machine's socket, or SWARMLET_HOST.
DEFAULT: Final = "default"

#: The file names that Docker's clients expect in a directory of certificates.
CERTIFICATES: Final = ("ca.pem", "cert.pem", "key.pem")

#: The variable with the output of ``client create --credential``.
CREDENTIAL: Final = "SWARMLET_CREDENTIAL"

_NAME: Final = r"[A-Za-z0-9][\w.+-]*"
_FILE: Final = "context.json"
#: The prefix of the folder of a context that is being created or removed.
_STAGING_PREFIX: Final = "."


class Context(NamedTuple):
    """A saved context: a name for a cluster, with its hosts in the order to try them.

    ``machines`` has the ``ssh://`` address of nodes, by their IDs, for ``upgrade``.
    """

    name: str
    hosts: tuple[str, ...]
    description: str
    folder: Path
    machines: Mapping[str, str] = {}

    @property
    def addresses(self) -> tuple[DaemonAddress, ...]:
        return tuple(parse_host(host, self.folder) for host in self.hosts)


class ConnectionFlags(NamedTuple):
    """The options that select a daemon: ``-H``, ``--certs`` and ``--context``."""

    host: str = ""
    certs: str = ""
    context: str = ""


class ContextSelection(NamedTuple):
    """The selected context, the host for the default context, and the setting that chose them."""

    context: str
    host: str
    source: str


def select_context(
    flags: ConnectionFlags, env: Mapping[str, str], current: str
) -> ContextSelection:
    """Select a context by the flags, else by the environment, else by ``context use``.

    Among flags and among variables, a host takes precedence over a context, as in Docker.
    """
    if flags.host and flags.context:
        raise BadValue("-H and --context cannot be used together", advice="leave out one of them")
    host = env.get("SWARMLET_HOST", "")
    if flags.host:
        return ContextSelection(DEFAULT, flags.host, "-H")
    if flags.context:
        return ContextSelection(
            flags.context, host if flags.context == DEFAULT else "", "--context"
        )
    if host:
        return ContextSelection(DEFAULT, host, "SWARMLET_HOST")
    if env_context := env.get("SWARMLET_CONTEXT"):
        return ContextSelection(env_context, "", "SWARMLET_CONTEXT")
    if env.get(CREDENTIAL):
        return ContextSelection(DEFAULT, "", CREDENTIAL)
    return ContextSelection(current, "", "" if current == DEFAULT else "context use")


def find_certs_dir(option: str, env: Mapping[str, str]) -> Path:
    """Return the folder of certificates: ``--certs``, else the environment's, else ~/.docker."""
    candidates = (option, *map(env.get, ("SWARMLET_CERT_PATH", "DOCKER_CERT_PATH")))
    return Path(next(filter(None, candidates), "~/.docker")).expanduser()


class ContextStore:
    """The contexts of a user. Raises CliError when its folder cannot be written."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "contexts"
        self._current = folder / "context"

    def current(self) -> str:
        """Return the name set by ``context use``, or "default". Raises CliError."""
        try:
            return self._current.read_text().strip() or DEFAULT
        except OSError as exc:
            if not os.path.isfile(self._current):  # noqa: PTH113 - Path's may raise
                return DEFAULT
            # A command that is meant for another cluster would change this machine's.
            raise CliError(
                f"cannot read in {self._current} which context is the current one",
                why=exc.strerror or "",
                advice="correct that file's owner and mode, or run swarmlet context use NAME",
            ) from exc

    def select(self, flags: ConnectionFlags, env: Mapping[str, str]) -> ContextSelection:
        """Choose the context, and read the saved one only if no flag or variable names one."""
        choice = select_context(flags, env, DEFAULT)
        return choice if choice.source else select_context(flags, env, self.current())

    def use(self, name: str) -> None:
        """Make a context the current one. Raises NoSuchObject."""
        if name != DEFAULT:
            self.get(name)
        with self._write_errors():
            _write(self._current, name.encode())

    def names(self) -> list[str]:
        """Return the sorted names of all saved contexts."""
        try:
            entries = [path.name for path in self._folder.iterdir()]
        except OSError:
            return []
        return sorted(name for name in entries if not name.startswith(_STAGING_PREFIX))

    def get(self, name: str) -> Context:
        """Read a context by name. Raises NoSuchObject, or CliError if its file is damaged."""
        if name == DEFAULT:
            raise BadValue(
                f"{DEFAULT} is not a saved context",
                why="it means the daemon of this machine, or SWARMLET_HOST",
                advice="swarmlet context ls shows its host",
            )
        folder = self._folder / name
        if not re.fullmatch(_NAME, name) or not folder.exists():
            raise NoSuchObject(
                f"there is no context {name}",
                advice="swarmlet context ls lists the contexts, swarmlet context create creates "
                "one",
            )
        try:
            document = json.loads((folder / _FILE).read_text())
            hosts, machines = tuple(document["Hosts"]), dict(document.get("Machines", {}))
            return Context(name, hosts, str(document["Description"]), folder, machines)
        except (OSError, ValueError, KeyError, TypeError) as exc:
            raise CliError(
                f"the context {name} cannot be read",
                why=getattr(exc, "strerror", None) or f"{folder / _FILE} is damaged",
                advice=f"create it again: swarmlet context rm {name}, then swarmlet context create",
            ) from exc

    def create(
        self, name: str, urls: Sequence[str], description: str, files: Mapping[str, bytes]
    ) -> None:
        """Save a new context. Raises BadValue if the name is invalid or taken."""
        self.check_new_name(name)
        encoded = json.dumps({"Hosts": list(urls), "Description": description}).encode()
        with self._write_errors(), self._staging_dir(name) as staging:
            for file, data in {_FILE: encoded, **files}.items():
                _write(staging / file, data)
            staging.rename(self._folder / name)
            # The first context also brings the two folders above it.
            for folder in (self._folder, *self._folder.parents[:2]):
                durable.sync_directory(folder)

    def check_new_name(self, name: str) -> None:
        """Raise BadValue if a name is invalid or taken."""
        if not re.fullmatch(_NAME, name) or name == DEFAULT:
            raise BadValue(
                f"a context cannot be called {name!r}",
                why=f"{DEFAULT} means the daemon of this machine" if name == DEFAULT else "",
                advice="use letters and digits, with _ . + - between them",
            )
        if name in self.names():
            raise BadValue(
                f"the context {name} already exists",
                advice=f"remove it first: swarmlet context rm {name}",
            )

    def update(self, context: Context) -> None:
        document = {
            "Hosts": list(context.hosts),
            "Description": context.description,
            "Machines": dict(context.machines),
        }
        with self._write_errors():
            _write(context.folder / _FILE, json.dumps(document).encode())

    def prefer(self, name: str, address: DaemonAddress) -> None:
        """Make one of a context's hosts its first."""
        context = self.get(name)
        hosts = sorted(context.hosts, key=lambda host: parse_host(host, context.folder) != address)
        self.update(context._replace(hosts=tuple(hosts)))

    def remove(self, name: str) -> None:
        """Remove a context, even a damaged one. Raises NoSuchObject."""
        if name not in self.names():
            self.get(name)
        with self._write_errors(), self._staging_dir(name) as staging:
            (self._folder / name).rename(staging)
        if self.current() == name:
            self.use(DEFAULT)

    @contextmanager
    def _staging_dir(self, name: str) -> Generator[Path]:
        """Yield a hidden path for a context being created or removed; delete it afterwards."""
        staging = self._folder / f"{_STAGING_PREFIX}{name}.{os.getpid()}"
        try:
            yield staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    @contextmanager
    def _write_errors(self) -> Generator[None]:
        try:
            yield
        except OSError as exc:
            raise CliError(
                f"{self._folder} cannot be written",
                why=exc.strerror or str(exc),
                advice="check the owner of the folder, and whether the disk is full",
            ) from exc


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    durable.replace_file(path, data)


def config_folder(env: Mapping[str, str]) -> Path:
    return Path(env.get("XDG_CONFIG_HOME") or "~/.config").expanduser() / "swarmlet"


def open_context_store(env: Mapping[str, str]) -> ContextStore:
    return ContextStore(config_folder(env))


def resolve_addresses(flags: ConnectionFlags, env: Mapping[str, str]) -> tuple[DaemonAddress, ...]:
    """Return the address of the selected daemon, or of several managers to try in order."""
    context_store = open_context_store(env)
    choice = context_store.select(flags, env)
    if choice.context != DEFAULT:
        return context_store.get(choice.context).addresses
    is_remote = choice.source == CREDENTIAL or choice.host.startswith(_TCP)
    if is_remote and env.get(CREDENTIAL):
        from swarmlet.cli.credential import unpack_credential  # noqa: PLC0415 - loads zipfile

        hosts, certs = unpack_credential(env[CREDENTIAL], CERTIFICATES)
        certs = Path(flags.certs).expanduser() if flags.certs else certs
        return tuple(_remote(host, certs) for host in ([choice.host] if choice.host else hosts))
    if choice.host:
        return (parse_host(choice.host, find_certs_dir(flags.certs, env)),)
    if choice.source != "--context" and (flags.certs or env.get(CREDENTIAL) == ""):
        raise BadValue(
            "--certs names no manager" if flags.certs else f"{CREDENTIAL} is empty",
            why="the command would go to this machine's socket, as an admin",
            advice="add -H tcp://MANAGER" if flags.certs else "give it its value, or unset it",
        )
    return (DEFAULT_SOCKET,)


# --- addresses of daemons -----------------------------------------------------------------------

#: Docker's default port for the API over TLS.
TCP_PORT: Final = 2376

_UNIX, _TCP, _SSH = "unix://", "tcp://", "ssh://"

_HOST: Final = r"(?P<host>\[[0-9A-Fa-f:.%]+\]|[\w.-]+)(?::(?P<port>\d{1,5}))?"
# Not compiled yet: most command lines have no host, and start sooner.
_TCP_FORM: Final = rf"{_HOST}/*"
#: The host may also be an alias from ssh's configuration.
_SSH_FORM: Final = rf"(?P<user>[\w.+-]+@)?{_HOST}(?P<path>/.*?)?(?P<sudo>\?sudo)?"


def parse_host(host: str, certs: Path) -> DaemonAddress:
    """Parse ``unix://PATH``, ``tcp://HOST`` (with ``certs``) or ``ssh://HOST``. Raises BadValue."""
    if host.startswith(_TCP):
        return _remote(host, certs)
    if host.startswith(_SSH):
        return _ssh(host)
    return _socket(host)


def format_host(address: DaemonAddress) -> str:
    """Format a daemon's address as the URL that ``-H`` takes."""
    return f"{_UNIX}{address}" if isinstance(address, Path) else str(address)


def _socket(host: str) -> Path:
    """Parse ``unix:///path``, or a bare absolute path."""
    path = host.removeprefix(_UNIX)
    if "://" in path:
        raise BadValue(
            f"cannot use the host {host}",
            why="swarmlet listens on a unix socket; managers with remote access also listen on TCP",
            advice=f"use {_UNIX}{DEFAULT_SOCKET}, {_TCP}HOST:{TCP_PORT} or {_SSH}USER@HOST",
        )
    if not path.startswith("/"):
        raise BadValue(
            f"cannot use the host {host or '(empty)'}",
            why="the path of the socket must be absolute",
            advice=f"use {_UNIX}{DEFAULT_SOCKET}",
        )
    return Path(path)


def _remote(host: str, certs: Path) -> TlsAddress:
    match = re.fullmatch(_TCP_FORM, host.removeprefix(_TCP))
    port = int((match and match["port"]) or TCP_PORT)
    if match is None or not 0 < port < 65536:
        raise BadValue(f"cannot use the host {host}", advice=f"use {_TCP}HOST:{TCP_PORT}")
    return TlsAddress(match["host"].strip("[]"), port, certs)


def _ssh(host: str) -> SshAddress:
    match = re.fullmatch(_SSH_FORM, host.removeprefix(_SSH))
    port = int((match and match["port"]) or 0)
    if match is None or match["host"].startswith("-") or port > 65535:
        raise BadValue(
            f"cannot use the host {host}",
            why="everybody could read a password that is part of the host"
            if host.count(":") > 2
            else "",
            advice=f"use {_SSH}USER@HOST, or {_SSH}NAME with a name from ~/.ssh/config",
        )
    path = (match["path"] or "").rstrip("/")
    destination = (match["user"] or "") + match["host"].strip("[]")
    return SshAddress(
        destination, port, Path(path) if path else DEFAULT_SOCKET, bool(match["sudo"])
    )
