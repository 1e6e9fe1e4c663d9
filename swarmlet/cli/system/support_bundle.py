"""``system support-bundle``: collects diagnostics in one archive, with secrets redacted.

A bundle is made when things are broken, so a part that fails is skipped and listed as missing.
"""

import datetime as dt
import io
import json
import re
import subprocess
import tarfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from swarmlet import config
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FILE
from swarmlet.cli.common.output import check_writable, write_private_file
from swarmlet.cli.errors import CliError
from swarmlet.cli.system import doctor
from swarmlet.client.typed import ask, download, follow
from swarmlet.model.api.dashboard import STREAM_BOARD, BoardQuery
from swarmlet.model.api.metrics import METRICS
from swarmlet.model.api.network_checks import NETWORK_PLAN
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import utc_now

#: The lines of the daemon's log to include: enough for a night of errors, and small enough to mail.
LOG_LINES: Final = 5000

_README: Final = """\
Information about this cluster, collected by `swarmlet system support-bundle`.

Left out or replaced by (hidden): values of variables and labels, commands of tasks, options of
drivers, secrets and configs, tokens, keys, logins. Included are addresses, and the names of nodes,
services, images and variables.

{}
"""


@click.command(
    "support-bundle",
    epilog=example(
        "sudo swarmlet system support-bundle trouble.tar.gz",
        "sudo swarmlet system support-bundle --log /var/log/swarmletd.log trouble.tar.gz",
    ),
)
@click.option(
    "--log",
    metavar="FILE",
    help="The daemon's log file, if its log is not in the system's journal.",
)
@click.argument("file", type=FILE)
@pass_app
def bundle(app: App, file: str, log: str | None) -> None:
    """Collect information for support in FILE: states, errors, settings and the end of the log.

    The file contains no secrets, tokens, keys or values of variables. Check it before you send it.
    """
    path = check_writable(file)
    collected, missing = _Collector(app, log).collect()
    summary = "\n".join(f"missing: {part}" for part in missing) or "Nothing is missing."
    collected = {"README.txt": _README.format(summary), **collected}
    write_private_file(path, _archive(collected, now=utc_now()))
    for part in missing:
        app.warn(f"missing in the bundle: {part}")
    app.out(file)


def _archive(files: dict[str, str], *, now: dt.datetime) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in files.items():
            data = text.encode(errors="replace")
            entry = tarfile.TarInfo(f"swarmlet-support/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(now.timestamp()), 0o600
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


class _Collector:
    def __init__(self, app: App, log: str | None) -> None:
        self._app = app
        self._log = log
        self._missing_parts: list[str] = []
        self._redactor = Redactor(())

    def collect(self) -> tuple[dict[str, str], list[str]]:
        """Return the files by name, and a description of each part that failed."""
        private: list[str] = []
        for name, collect in (("services", self._services), ("containers", self._containers)):
            document = self._try(
                f"the removal of values of {name} from texts (check log.txt before you send it)",
                collect,
            )
            private += private_values(document)
        self._redactor = Redactor(private)
        parts: dict[str, Callable[[], str]] = {
            "version.json": lambda: self._answer("/version"),
            "info.json": lambda: self._answer("/info"),
            "cluster.json": lambda: self._answer("/swarm"),
            "nodes.json": lambda: self._answer("/nodes"),
            "services.json": lambda: self._answer("/services"),
            "tasks.json": lambda: self._answer("/tasks"),
            "networks.json": lambda: self._answer("/networks"),
            "raft-and-events.json": self._board,
            "network-plan.txt": self._plan,
            "findings.txt": self._findings,
            "metrics.txt": self._metrics,
            "settings.json": self._settings,
            "log.txt": self._log_end,
        }
        files = {name: self._try(name, make) for name, make in parts.items()}
        return {name: text for name, text in files.items() if text}, self._missing_parts

    def _try(self, part: str, make: Callable[[], Json]) -> Json:
        try:
            return make()
        except Exception as exc:  # noqa: BLE001 - any response of a broken daemon is possible
            self._missing_parts.append(
                self._redactor.redact_text(f"{part}: {str(exc) or repr(exc)}")
            )
            return None

    def _services(self) -> Json:
        return [self._app.client.get("/services"), self._app.client.get("/nodes")]

    def _containers(self) -> Json:
        """Inspect this node's containers, to find private values to redact from the log."""
        containers = self._app.client.get("/containers/json", {"all": "1"})
        return [
            self._app.client.find(f"/containers/{container['Id']}/json") for container in containers
        ]

    def _answer(self, path: str) -> str:
        redacted = redact(self._app.client.get(path))
        return json.dumps(self._redactor.redact_tree(redacted), indent=1)

    def _board(self) -> str:
        board = next(follow(self._app.client, STREAM_BOARD, BoardQuery()))
        events = [
            replace(event, text=self._redactor.redact_text(event.text)) for event in board.events
        ]
        excerpt = {"doubt": board.doubt, "raft": board.raft, "events": events}
        return json.dumps(msgspec.to_builtins(excerpt), indent=1)

    def _plan(self) -> str:
        plan = ask(self._app.client, NETWORK_PLAN)
        return self._redactor.redact_text(f"failure: {plan.failure or 'none'}\n\n{plan.text}")

    def _findings(self) -> str:
        return self._redactor.redact_text(
            "\n".join("\t".join(finding) for finding in doctor.check_hosts(self._app))
        )

    def _metrics(self) -> str:
        pieces = download(self._app.client, METRICS, Nothing())
        return self._redactor.redact_text(b"".join(pieces).decode(errors="replace"))

    def _settings(self) -> str:
        """Return the daemon's settings as JSON, from its configuration file and defaults only."""
        loaded = config.load({}, {}, config.DEFAULT_FILE)
        values = {name: getattr(loaded.config, name) for name in loaded.sources}
        return json.dumps({"settings": values, "from": loaded.sources}, indent=1)

    def _log_end(self) -> str:
        if self._log is not None:
            text = Path(self._log).read_text(errors="replace")
        else:
            argv = ["journalctl", "-u", "swarmletd", "-n", str(LOG_LINES), "--no-pager", "-q"]
            done = subprocess.run(argv, capture_output=True, text=True, check=False)  # noqa: S603
            if done.returncode != 0:
                raise CliError(f"journalctl says: {done.stderr.strip()}")
            if not done.stdout:
                raise CliError(
                    "the journal has no lines of swarmletd; use --log FILE for another log"
                )
            text = done.stdout
        return self._redactor.redact_text("\n".join(text.splitlines()[-LOG_LINES:]))


# --- redaction ----------------------------------------------------------------------------------
# Objects are redacted by an allowlist, so a new field is hidden until it is added there. Free text
# is redacted by removing the values that are hidden in objects, and anything that looks like a
# secret.

HIDDEN: Final = "(hidden)"

#: The Engine API fields whose only user data is names, or free text (see _FREE_TEXT).
_HARMLESS: Final = """
    ID Id Index Version CreatedAt UpdatedAt Created Name Spec Status State Addr Role Availability
    Description Hostname Platform Platforms Architecture OS Resources NanoCPUs MemoryBytes Pids
    GenericResources NamedResourceSpec DiscreteResourceSpec Kind Value Engine EngineVersion
    ManagerStatus Leader Reachability Message Err

    Mode Replicated Replicas Global ReplicatedJob GlobalJob MaxConcurrent TotalCompletions
    TaskTemplate ContainerSpec Image Isolation Init StopGracePeriod StopSignal User TTY ReadOnly
    Mounts Type Source Target Healthcheck Interval Timeout Retries StartPeriod StartInterval
    Secrets SecretID SecretName Configs ConfigID ConfigName File UID GID Placement Constraints
    Preferences Spread SpreadDescriptor MaxReplicas Limits Reservations RestartPolicy Condition
    Delay MaxAttempts Window ForceUpdate Runtime Networks Aliases UpdateConfig RollbackConfig
    Parallelism FailureAction Monitor MaxFailureRatio Order EndpointSpec Endpoint Ports Protocol
    TargetPort PublishedPort PublishMode VirtualIPs NetworkID PreviousSpec UpdateStatus StartedAt
    CompletedAt JobStatus JobIteration LastExecution ServiceStatus RunningTasks DesiredTasks
    CompletedTasks

    ServiceID Slot NodeID Timestamp ContainerStatus ContainerID PID ExitCode DesiredState
    NetworksAttachments Network Addresses

    Scope Driver EnableIPv6 IPAM Config Subnet Gateway IPRange Internal Attachable Ingress

    Orchestration TaskHistoryRetentionLimit Raft SnapshotInterval ElectionTick HeartbeatTick
    Dispatcher HeartbeatPeriod CAConfig NodeCertExpiry EncryptionConfig AutoLockManagers
    RootRotationInProgress DataPathPort DefaultAddrPool SubnetSize

    ApiVersion MinAPIVersion GitCommit GoVersion Os Arch Components Details KernelVersion
    BuildTime ServerVersion OperatingSystem OSVersion OSType NCPU MemTotal DockerRootDir
    LoggingDriver CgroupDriver CgroupVersion Containers ContainersRunning ContainersPaused
    ContainersStopped Images SecurityOptions LiveRestoreEnabled Warnings DefaultRuntime
    FirewallBackend SystemTime Swarm NodeAddr LocalNodeState ControlAvailable Error RemoteManagers
    Nodes Managers Cluster
"""
SHOWN: Final = frozenset(_HARMLESS.split())

#: The fields whose values users set, and which may be confidential.
_PRIVATE: Final = frozenset(
    {"Args", "Cmd", "Command", "Entrypoint", "Env", "Hosts", "Labels", "Options", "Test"}
)

#: The fields with free text, which may quote private values.
_FREE_TEXT: Final = frozenset({"Err", "Error", "Message", "Warnings"})

#: Common words that are never redacted, because a log is hard to read without them.
_WORDS: Final = frozenset({"debug", "info", "warning", "error", "true", "false", "none", "null"})

#: The minimum lengths of redacted values, and of their words. Shorter ones match too much.
_SHORTEST: Final = 4
_SHORTEST_WORD: Final = 6

#: A quoted value, or an unquoted one up to the next delimiter.
_QUOTED: Final = r"""(?:"[^"]*"|'[^']*'|[^\s,;]+)"""

#: Secrets in any text: credentials in URLs, join tokens and unlock keys, private keys, WireGuard
#: keys, authorization headers, and the value after a word such as "password".
_SECRET_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.DOTALL)
    for pattern in (
        r"(://)[^\s/@]+(?=@)",
        r"(SWM(?:TKN|KEY)-)[\w+/=-]+",
        r"(-----BEGIN [A-Z ]*KEY-----).*?(?:-----END [A-Z ]*KEY-----|\Z)",
        r"()(?<![a-z0-9+/])[a-z0-9+/]{43}=",
        r"(\b(?:bearer|basic) )[\w.~+/=-]{8,}",
        r"((?:passw(?:or)?d|passphrase|secret|token|key|credential)s?[\"']? ?[=:] ?)" + _QUOTED,
    )
)


def redact(document: Json) -> Json:
    """Hide all but the allowlisted fields of an API response. Variables and labels keep names."""
    if isinstance(document, list):
        return [redact(element) for element in document]
    if not isinstance(document, dict):
        return document
    return {k: redact(v) if k in SHOWN else _hide(k, v) for k, v in document.items()}


def _hide(key: str, value: Json) -> Json:
    if key == "Env" and isinstance(value, list):
        return [str(entry).partition("=")[0] for entry in value]
    if key == "Labels" and isinstance(value, dict):
        return list(value)
    return HIDDEN if value and isinstance(value, str | list | dict) else value


def private_values(document: Json) -> Iterator[str]:
    """Yield the user's values in an API response: variables, labels, commands and options."""
    if isinstance(document, list):
        for element in document:
            yield from private_values(element)
    elif isinstance(document, dict):
        for key, value in document.items():
            yield from _texts(value) if key in _PRIVATE else private_values(value)


def _texts(value: Json) -> Iterator[str]:
    if isinstance(value, dict):
        for name, element in value.items():
            if not name.startswith(("com.docker.", "swarmlet.")):  # names of services and the like
                yield from _texts(element)
    elif isinstance(value, list):
        for element in value:
            yield from _texts(element)
    elif isinstance(value, str):
        yield from (value, value.partition("=")[2], *value.splitlines())
        yield from (word for word in value.split() if len(word) >= _SHORTEST_WORD)


def _spellings(value: str) -> Iterator[str]:
    """Yield a value, and its escaped forms in Python's and JSON's string literals."""
    yield value
    yield repr(value)[1:-1]
    for ascii_only in (True, False):
        yield json.dumps(value, ensure_ascii=ascii_only)[1:-1]


class Redactor:
    def __init__(self, private: Iterable[str]) -> None:
        spellings = {s for value in private for s in _spellings(value)}
        self._private = {v for v in spellings if len(v) >= _SHORTEST and v.lower() not in _WORDS}
        #: The lengths of the values by their prefix, so that one pass over a text finds all values.
        self._lengths: dict[str, set[int]] = {}
        for value in self._private:
            self._lengths.setdefault(value[:_SHORTEST], set()).add(len(value))

    def _hide_values(self, text: str) -> str:
        """Replace the private values in a text; overlapping values are replaced as one."""
        pieces, end = list[str](), 0
        for start in range(len(text)):
            for length in self._lengths.get(text[start : start + _SHORTEST], ()):
                stop = start + length
                if end < stop <= len(text) and text[start:stop] in self._private:
                    if start >= end:
                        pieces += (text[end:start], HIDDEN)
                    end = stop
        return "".join((*pieces, text[end:]))

    def redact_text(self, text: str) -> str:
        text = self._hide_values(text)
        for pattern in _SECRET_PATTERNS:
            text = pattern.sub(rf"\1{HIDDEN}", text)
        return text

    def redact_tree(self, document: Json, *, key: str = "") -> Json:
        """Redact the free text in the result of :func:`redact`.

        Names are kept, even if a service has the same name as the value of a variable.
        """
        if isinstance(document, list):
            return [self.redact_tree(element, key=key) for element in document]
        if isinstance(document, dict):
            return {name: self.redact_tree(value, key=name) for name, value in document.items()}
        if not isinstance(document, str):
            return document
        if key in _FREE_TEXT:
            return self.redact_text(document)
        return _SECRET_PATTERNS[0].sub(rf"\1{HIDDEN}", document)
