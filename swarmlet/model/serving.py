"""The labels that decide when a task serves: ports and a readiness check (docs/serving.md)."""

import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.https.routes import declared_routes
from swarmlet.model.labels import Label, LabelGroup, Place, never
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.quantities import (
    NANOS,
    format_duration,
    parse_bool,
    parse_duration,
    quote_input,
)
from swarmlet.model.specs import ServiceSpec, TaskSpec

DEFAULT_TIMEOUT: Final = 5 * 60 * NANOS
DEFAULT_INTERVAL: Final = 5 * NANOS

#: The most ports that are recorded for one task.
MAX_PORTS: Final = 64

_PORT_NUMBERS: Final = range(1, 1 << 16)


def _parse_time(least: int, most: int, text: str) -> int:
    time = parse_duration(text)
    if not least <= time <= most:
        raise ValueError(f"must be between {format_duration(least)} and {format_duration(most)}")
    return time


def _parse_ports(text: str) -> tuple[int, ...]:
    ports: set[int] = set()
    for item in text.split(","):
        match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/tcp)?", item.strip())
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
        if first not in _PORT_NUMBERS or last not in _PORT_NUMBERS[first - 1 :]:
            raise ValueError(f"a TCP port or a range is wanted, not {quote_input(item)}")
        ports.update(range(first, last + 1))
        if len(ports) > MAX_PORTS:
            raise ValueError(f"at most {MAX_PORTS} ports can be named")
    return tuple(sorted(ports))


def _parse_command(text: str) -> str:
    if not text.strip():
        raise ValueError("a shell command is wanted, such as pg_isready")
    return text


def _parse_target(text: str) -> tuple[int, str]:
    match = re.fullmatch(r"(?::?([0-9]{1,5}))?(/[!-~]{0,1000})", text)
    if match is None or int(match[1] or 1) not in _PORT_NUMBERS:
        raise ValueError(f"a path is wanted, such as /ready or 8080/ready, not {quote_input(text)}")
    return int(match[1] or 0), match[2]


LISTEN: Final = Label(
    "swarmlet.ready.listen",
    parse_bool,
    "--ready-listen",
    help="Wait until a task listens on its routes' ports and on those of the task it replaces "
    "(default).",
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
EXPOSE: Final = Label(
    "swarmlet.ready.expose",
    _parse_ports,
    "--expose",
    "PORT,...",
    "Unpublished TCP ports at which a task must listen if its predecessor did.",
    strict=True,
    is_list=True,
    since="0.4",
    needs_upgrade=never,
)
TIMEOUT: Final = Label(
    "swarmlet.ready.timeout",
    partial(_parse_time, 5 * NANOS, 24 * 3600 * NANOS),
    "--ready-timeout",
    "TIME",
    "Time for a new task to start serving before its update fails (default 5m).",
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
# The check is part of a version, so that a wrong one reaches no task that serves.
COMMAND: Final = Label(
    "swarmlet.ready.command",
    _parse_command,
    "--ready-command",
    "COMMAND",
    "Shell command that must succeed while a task takes clients.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
HTTP: Final = Label(
    "swarmlet.ready.http",
    _parse_target,
    "--ready-http",
    "[PORT]/PATH",
    "HTTP path that must answer with 2xx or 3xx while a task takes clients.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
INTERVAL: Final = Label(
    "swarmlet.ready.interval",
    partial(_parse_time, NANOS, 3600 * NANOS),
    "--ready-interval",
    "TIME",
    "Time between readiness checks (default 5s).",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
OPTIONAL: Final = Label(
    "swarmlet.ready.optional",
    parse_bool,
    help="Keep an unhealthy task running. If no task is ready to serve, clients can still reach "
    "the tasks.",
    places=(Place.CONTAINER,),
    strict=True,
    since="0.5",
    needs_upgrade=bool,
)


def is_optional(spec: TaskSpec) -> bool:
    """Whether readiness is optional: a task counts as up once started, even if it never serves."""
    return OPTIONAL.get(spec.container.labels, default=False)


class ServingRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """At which ports a task must listen, as the leader tells its node.

    ``routed`` ports are required. ``inherited`` ones are required if they are ``declared``, or if
    the image exposes them. ``http_port`` is for a readiness check that names no port.

    ``has_stand_in``: another task takes the clients, so that a new one can wait for all its ports.
    A task that lacks only ``standby_ports`` is a standby after ``standby_after`` nanoseconds.

    ``exposes``: the container shows the declared ports through its engine, where Traefik finds them
    under Compose. That of a Swarm's service does not, so a proxy there could choose another port.
    """

    listen: bool = True
    routed: tuple[int, ...] = ()
    declared: tuple[int, ...] = ()
    inherited: tuple[int, ...] = ()
    http_port: int = 0
    has_stand_in: bool = False
    standby_ports: tuple[int, ...] = ()
    standby_after: int = 0
    exposes: bool = False


def rule_of(spec: ServiceSpec) -> ServingRule:
    """The rule for a service's tasks, without what they inherit."""
    routed = [route.port for route in declared_routes(spec) if route.port]
    published = {port.target_port for port in spec.ports if port.protocol in {"", "tcp"}}
    declared = sorted({*routed, *published, *EXPOSE.get(spec.labels, ())})
    return ServingRule(
        listen=LISTEN.get(spec.labels, default=True),
        routed=tuple(sorted(set(routed))),
        declared=tuple(declared),
        http_port=next(iter(routed), declared[0] if len(declared) == 1 else 0),
        exposes=AS_COMPOSE_LABEL in spec.labels,
    )


def has_clients(spec: ServiceSpec) -> bool:
    """Whether a service is certainly a server: it publishes a port, or has a route."""
    return bool(spec.ports or declared_routes(spec))


def moved_targets(old: ServiceSpec | None, new: ServiceSpec) -> list[tuple[int, int]]:
    """The old and the new target of each published TCP port that an update sends elsewhere."""
    targets = {port.key: port.target_port for port in (old.ports if old else ())}
    ports = (port for port in new.ports if port.published_port and port.key[0] == "tcp")
    pairs = ((targets.get(port.key), port.target_port) for port in ports)
    return sorted({(before, after) for before, after in pairs if before and before != after})


class ReadinessCheck(NamedTuple):
    """A shell ``command``, or else an HTTP ``path`` at a port; 0 if the label names no port."""

    command: str
    port: int
    path: str
    interval: int


def readiness_check(labels: Mapping[str, str]) -> ReadinessCheck | None:
    """The readiness check in a container's labels, if it has one."""
    command, (port, path) = COMMAND.get(labels, ""), HTTP.get(labels, (0, ""))
    interval = INTERVAL.get(labels, DEFAULT_INTERVAL)
    return ReadinessCheck(command, port, path, interval) if command or path else None


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    check = readiness_check(spec.task_template.container.labels)
    if check and check.command and check.path:
        yield HTTP.name, f"a task has one readiness check; remove this label or {COMMAND.name}"
    elif check and check.path and not (check.port or rule_of(spec).http_port):
        yield HTTP.name, f"the service has no route and not one port; write 8080{check.path}"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    labels = spec.task_template.container.labels
    check = readiness_check(labels)
    if check and spec.is_job:
        yield (COMMAND if check.command else HTTP).name, "has no effect: a job serves nobody"
    if INTERVAL.name in labels and not check:
        yield INTERVAL.name, f"has no effect without {COMMAND.name} or {HTTP.name}"


GROUP: Final = LabelGroup(
    (COMMAND, HTTP, INTERVAL, TIMEOUT, LISTEN, EXPOSE, OPTIONAL), _problems, _warnings
)
