"""The kinds of grants by which an admin allows a stack's deployers more (docs/access.md)."""

import ipaddress
import operator
import posixpath
import re
import shlex
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from swarmlet.model import placement, prometheus, runtimes
from swarmlet.model.https.names import parse_host
from swarmlet.model.images.store import ImageReference, is_repository
from swarmlet.model.labels import one_of
from swarmlet.model.network_policies import labels as network_policy
from swarmlet.model.quantities import NANOS, parse_cpus, parse_size, quote_input
from swarmlet.model.volumes.places import parse_repository

#: The maximum number of grants of one stack, and the maximum length of a value.
MAX_GRANTS: Final = 500
MAX_VALUE: Final = 1000

#: The value of a port grant for ports whose number the cluster chooses.
AUTO_PORT: Final = "auto"

#: The constraint that keeps tasks off the managers.
WORKERS_ONLY: Final = "node.role==worker"

#: Capabilities beyond Docker's defaults that give no direct way out of a container.
GRANTABLE_CAPABILITIES: Final = ("IPC_LOCK", "NET_ADMIN", "SYS_NICE", "SYS_PTRACE", "SYS_RESOURCE")

#: Limits that let a process take locked memory or processor time from the whole host.
GRANTABLE_ULIMITS: Final = ("memlock", "nice", "rtprio", "rttime")

#: Labels with these prefixes decide ownership and rights. Of them, only these can be granted.
_RESERVED_LABELS: Final = ("swarmlet.", "com.docker.")
_PUBLISH_LABELS: Final = re.compile(r"swarmlet\.publish\.[a-z0-9-]+")

_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.:/-]{0,254}")

#: Networks that give access to the host, or to the published tasks of all stacks.
_HOST_NETWORKS: Final = frozenset({"host", "bridge", "ingress"})


class GrantKind(NamedTuple):
    """A kind of grant. ``name`` is also its command-line option; one without ``metavar`` is a flag.

    ``parse`` returns the canonical form of a value, or raises ValueError with a message for the
    user. ``covers`` is true if a granted value allows a requested one; both are canonical. A stack
    has at most one value of a kind that ``is_single``.
    """

    name: str
    metavar: str
    help: str
    parse: Callable[[str], str]
    covers: Callable[[str, str], bool] = operator.eq
    is_single: bool = False

    def canonical(self, text: str) -> str:
        """The canonical form of a value. Raises ValueError."""
        if len(text) > MAX_VALUE:
            raise ValueError(f"a value has at most {MAX_VALUE} characters")
        return self.parse(text)

    def option(self, value: str) -> str:
        """The command-line option for a value, quoted for a shell."""
        return f"--{self.name} {shlex.quote(value)}" if self.metavar else f"--{self.name}"


def _parse_name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError(f"a name is wanted, not {quote_input(text)}")
    return text


def _port_range(text: str) -> tuple[str, int, int]:
    try:
        return network_policy.parse_ports(text)
    except ValueError:
        raise ValueError(
            f"a port such as 8080, 8000-8099, 53/udp or {AUTO_PORT} is wanted, "
            f"not {quote_input(text)}"
        ) from None


def _parse_ports(text: str) -> str:
    if text == AUTO_PORT:
        return text
    protocol, first, last = _port_range(text)
    numbers = str(first) if first == last else f"{first}-{last}"
    return numbers if protocol == "tcp" else f"{numbers}/{protocol}"


def _covers_ports(granted: str, requested: str) -> bool:
    if AUTO_PORT in {granted, requested}:
        return granted == requested
    (protocol, low, high), (wanted, first, last) = _port_range(granted), _port_range(requested)
    return protocol == wanted and low <= first and last <= high


def _covers_host(granted: str, requested: str) -> bool:
    return granted == requested or (granted.startswith("*.") and requested.endswith(granted[1:]))


def _parse_network(text: str) -> str:
    if text in _HOST_NETWORKS:
        raise ValueError(f"network {text} cannot be granted; only an admin can use it")
    return _parse_name(text)


def _parse_place(text: str) -> str:
    """A backup place without redundant slashes. Spellings that could leave a parent are refused."""
    place = parse_repository(text).rstrip("/")
    if {".", ".."} & set(place.split("/")) or any(char in place for char in "%?#\\"):
        raise ValueError("a place without the parts . and .. and without % ? # \\ is wanted")
    if place.startswith("/"):
        return posixpath.normpath("/" + place.lstrip("/"))
    if not re.fullmatch(r"s3:(https?://)?[^/:]+(:[0-9]+)?(/[^/]+)+", place):
        raise ValueError("a folder below / or s3:https://HOST/BUCKET is wanted")
    return place


def _covers_place(granted: str, requested: str) -> bool:
    return f"{requested}/".startswith(f"{granted}/")


def _parse_repository(text: str) -> str:
    name, suffix = (text[:-2], "/*") if text.endswith("/*") else (text, "")
    # With a further part, a registry's port is not taken for a tag.
    reference = ImageReference.parse(f"{name}/x" if suffix else name)
    has_version = reference.digest or (":" in name.rpartition("/")[2] and not suffix)
    if has_version or not is_repository(reference.repository):
        raise ValueError(
            f"a name without a tag, such as acme/web or acme/*, is wanted, not {quote_input(text)}"
        )
    return reference.name.removesuffix("/x") + suffix if suffix else reference.name


def _covers_prefix(granted: str, requested: str) -> bool:
    return granted == requested or (granted.endswith("*") and requested.startswith(granted[:-1]))


def _parse_label(text: str) -> str:
    name = text.lower()  # Traefik ignores the case of label names
    start = name.removesuffix("*")
    if not start.strip() or "*" in start or not name.isprintable():
        raise ValueError(f"a name such as owner or traefik.* is wanted, not {quote_input(text)}")
    for prefix in _RESERVED_LABELS:
        is_reserved = name.startswith(prefix) or _covers_prefix(name, prefix)
        if is_reserved and not _PUBLISH_LABELS.fullmatch(name):
            raise ValueError(f"of the labels {prefix}*, only an admin can set this one")
    return name


def _parse_capability(text: str) -> str:
    return one_of(*GRANTABLE_CAPABILITIES)(text.upper().removeprefix("CAP_"))


def _parse_address(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise ValueError(f"an IP address is wanted, not {quote_input(text)}") from None


def _parse_server(text: str) -> str:
    prometheus.parse_server(text)
    return text.rstrip("/")


def _parse_priority(text: str) -> str:
    if (priority := placement.PRIORITY.parse(text)) < 1:
        raise ValueError("a priority above 0 is wanted; others need no grant")
    return str(priority)


def format_cpus(nano_cpus: int) -> str:
    """An exact number of CPUs, such as ``1.5``."""
    return f"{nano_cpus // NANOS}.{nano_cpus % NANOS:09}".rstrip("0").rstrip(".")


def format_memory(size: int) -> str:
    """An exact size in the largest unit that divides it, such as ``1536M``."""
    power = next(power for power in (4, 3, 2, 1, 0) if size % 1024**power == 0) if size else 0
    return f"{size // 1024**power}{' KMGT'[power]}".strip()


PORT: Final = GrantKind(
    "port", "PORT[-PORT][/udp]", "Published ports; auto for those that the cluster chooses.",
    _parse_ports, _covers_ports,
)  # fmt: skip
HOST: Final = GrantKind(
    "host", "NAME", "Host name of HTTP routes; *.example.com for all below it.",
    parse_host, _covers_host,
)  # fmt: skip
NETWORK: Final = GrantKind("network", "NAME", "Network outside the stack.", _parse_network)
ALIAS: Final = GrantKind(
    "alias", "NAME", "Alias or host name in networks outside the stack.",
    lambda text: _parse_name(text).lower(),
)  # fmt: skip
VOLUME: Final = GrantKind(
    "volume", "NAME", "Volume outside the stack, or one with options.", _parse_name
)
SECRET: Final = GrantKind("secret", "NAME", "Secret outside the stack.", _parse_name)
CONFIG: Final = GrantKind("config", "NAME", "Config outside the stack.", _parse_name)
BACKUP: Final = GrantKind(
    "backup", "PLACE", "Folder or s3: address for backups, with all below it.",
    _parse_place, _covers_place,
)  # fmt: skip
IMAGE: Final = GrantKind(
    "image", "NAME", "Repository to push to; acme/* for all below it.",
    _parse_repository, _covers_prefix,
)  # fmt: skip
LABEL: Final = GrantKind(
    "label", "NAME", "Label for another tool; traefik.* for all with this prefix.",
    _parse_label, _covers_prefix,
)  # fmt: skip
CAPABILITY: Final = GrantKind(
    "capability", "NAME", f"One of {', '.join(GRANTABLE_CAPABILITIES)}.", _parse_capability
)
SYSCTL: Final = GrantKind("sysctl", "NAME", "Kernel parameter of a container.", _parse_name)
ULIMIT: Final = GrantKind(
    "ulimit", "NAME", f"One of {', '.join(GRANTABLE_ULIMITS)}.", one_of(*GRANTABLE_ULIMITS)
)
LOG_DRIVER: Final = GrantKind("log-driver", "NAME", "Log driver, with any options.", _parse_name)
RUNTIME: Final = GrantKind("runtime", "NAME", "Runtime of containers.", runtimes.parse_name)
DNS: Final = GrantKind("dns", "ADDRESS", "Name server.", _parse_address)
PROMETHEUS: Final = GrantKind("prometheus", "URL", "Prometheus server for queries.", _parse_server)
PRIORITY: Final = GrantKind(
    "priority", "N", "Highest placement priority.",
    _parse_priority, lambda granted, requested: int(requested) <= int(granted), is_single=True,
)  # fmt: skip
MANAGERS: Final = GrantKind(
    "managers", "", "Tasks on managers, although there are workers.", one_of("true")
)
OPEN_HOST: Final = GrantKind(
    "open-host", "", "Connections to programs of the nodes and to the metadata address.",
    one_of("true"),
)  # fmt: skip
CPUS: Final = GrantKind(
    "cpus", "N", "Quota for the CPU limits of all tasks.",
    lambda text: format_cpus(parse_cpus(text)), is_single=True,
)  # fmt: skip
MEMORY: Final = GrantKind(
    "memory", "SIZE", "Quota for the memory limits of all tasks.",
    lambda text: format_memory(parse_size(text)), is_single=True,
)  # fmt: skip

#: All kinds by name, in the order of their options.
KINDS: Final = {
    kind.name: kind
    for kind in (
        *(PORT, HOST, NETWORK, ALIAS, VOLUME, SECRET, CONFIG, BACKUP, IMAGE, LABEL, CAPABILITY),
        *(SYSCTL, ULIMIT, LOG_DRIVER, RUNTIME, DNS, PROMETHEUS, PRIORITY, MANAGERS, OPEN_HOST),
        *(CPUS, MEMORY),
    )
}


# --- grants ---------------------------------------------------------------------------------------


class StackGrants(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The canonical values of the grants of a stack or a pattern, by the name of their kind.

    ``version`` is the index of the last change. Under a quota, a deployer's write of a service is
    such a change too, so that two concurrent writes cannot both use the remaining quota.
    """

    values: dict[str, tuple[str, ...]] = {}
    version: int = 0
    #: The names of the services that a deployer has written. Their tasks stay off the managers,
    #: and nodes check their volumes.
    confined: tuple[str, ...] = ()

    def of(self, kind: GrantKind) -> tuple[str, ...]:
        return self.values.get(kind.name, ())

    def allows(self, kind: GrantKind, text: str) -> bool:
        """Whether a grant covers a requested value. No grant covers a malformed one."""
        try:
            requested = kind.canonical(text)
        except ValueError:
            return False
        return any(kind.covers(value, requested) for value in self.of(kind))


NO_GRANTS: Final = StackGrants()


def command_to_allow_managers(stack: str) -> str:
    """The command with which an admin lets the tasks of a stack's deployers run on managers."""
    return f"swarmlet grant add {shlex.quote(stack)} {MANAGERS.option('true')}"
