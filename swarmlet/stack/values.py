"""Parses the values in service specs that have Docker's syntax: ports, mounts and the like.

The results are parts of Docker's ``ServiceSpec``. Pure; a ValueError has a message for the user.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from swarmlet.model import constraints
from swarmlet.model.ids import MAX_NAME_LENGTH, is_service_name
from swarmlet.model.json_types import Json
from swarmlet.model.naming import VOLUME_NAME
from swarmlet.model.quantities import parse_count, parse_size, quote_input

_CONSTRAINT: Final = re.compile(r"\s*([A-Za-z0-9_./-]+)\s*(?:==|!=)\s*\S.*", re.ASCII)

_PORT: Final = re.compile(
    r"(?:(?:(?P<ip>\[[0-9a-fA-F:]+\]|[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:]*|[0-9.]*):)?"
    r"(?P<published>\d+(?:-\d+)?)?:)?"
    r"(?P<target>\d+(?:-\d+)?)(?:/(?P<protocol>\w*))?",
    re.ASCII,
)
_PROTOCOLS: Final = ("tcp", "udp", "sctp")
PORT_RANGE: Final = 1000


def service_name(text: str) -> str:
    """Validate a name that becomes part of a DNS name and of a container's name."""
    if not is_service_name(text):
        raise ValueError(
            f"a name of letters, digits, - and _ (at most {MAX_NAME_LENGTH}) is wanted,"
            f" not {quote_input(text)}"
        )
    return text


def name_in_stack(namespace: str, name: str) -> str:
    """A service's name in the cluster, ``STACK_SERVICE``; it must fit one DNS label."""
    full_name = f"{namespace}_{service_name(name)}"
    if len(full_name) > MAX_NAME_LENGTH:
        raise ValueError(
            f"{quote_input(full_name)} has {len(full_name)} characters; at most "
            f"{MAX_NAME_LENGTH} are allowed; shorten the name of the service, or that of the "
            "stack, as with swarmlet compose -p NAME"
        )
    return full_name


def parse_constraint(text: str) -> str:
    """Validate a constraint such as ``node.labels.disk==ssd``, and return it unchanged."""
    match = _CONSTRAINT.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"KEY==VALUE or KEY!=VALUE is wanted, not {quote_input(text)}")
    if not constraints.is_valid_key(match[1]):
        *others, last = constraints.KEYS
        raise ValueError(
            f"unknown constraint {quote_input(match[1])}; there are {', '.join(others)} and {last}"
        )
    return text


#: Maps the architecture of an image to the kernel's name for it.
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686"}


def platform_constraints(text: str) -> list[str]:
    """The placement constraints for a platform such as ``linux/arm64``."""
    system, _, machine = text.partition("/")
    machine = machine.partition("/")[0]
    if not re.fullmatch(r"[a-z0-9]+", system) or not re.fullmatch(r"[a-z0-9_]*", machine):
        raise ValueError(f"a platform such as linux/arm64 is wanted, not {quote_input(text)}")
    architecture = _MACHINES.get(machine, machine)
    return [
        f"node.platform.os=={system}",
        *([f"node.platform.arch=={architecture}"] if architecture else []),
    ]


def normalize_capability(text: str) -> str:
    """Normalize the name of a capability: ``net_admin`` becomes ``CAP_NET_ADMIN``."""
    name = text.strip().upper()
    if not re.fullmatch(r"[A-Z_]+", name):
        raise ValueError(f"a capability such as NET_ADMIN is wanted, not {quote_input(text)}")
    return name if name == "ALL" or name.startswith("CAP_") else f"CAP_{name}"


def parse_extra_host(text: str) -> str:
    """The line of ``/etc/hosts`` for ``name:address`` (or ``name=address``)."""
    name, sep, address = text.partition("=") if "=" in text else text.partition(":")
    address = address.strip().strip("[]")
    if not sep or not name.strip() or not address:
        raise ValueError(f"NAME:ADDRESS is wanted, not {quote_input(text)}")
    return f"{address} {name.strip()}"


def generic_resource(kind: str, number: str) -> Json:
    return {"DiscreteResourceSpec": {"Kind": kind, "Value": parse_count(number)}}


def ulimit(name: str, soft: str, hard: str) -> Json:
    """One limit of setrlimit(2); ``-1`` is no limit."""
    if not name.isalpha():
        raise ValueError(f"the name of a limit such as nofile is wanted, not {quote_input(name)}")
    low, high = (-1 if text.strip() == "-1" else parse_count(text) for text in (soft, hard))
    if high != -1 and (low == -1 or low > high):
        raise ValueError(f"the soft limit {low} is above the hard limit {high}")
    return {"Name": name, "Soft": low, "Hard": high}


# --- ports --------------------------------------------------------------------------------------


def split_port_address(text: str) -> tuple[str, str]:
    """Split a port such as ``127.0.0.1:8080:80`` into its address ("" for none) and the rest."""
    match = _PORT.fullmatch(text.strip())
    if match is None or match["ip"] is None:
        return "", text
    return match["ip"], text.strip()[len(match["ip"]) + 1 :]


def parse_short_port(text: str) -> list[Json]:
    """Parse a port or a range in the short form, ``8080:80/tcp``. Its mode is always ingress."""
    match = _PORT.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"PUBLISHED:TARGET such as 8080:80 is wanted, not {quote_input(text)}")
    if match["ip"]:
        raise ValueError(
            f"a port cannot name an address: {quote_input(text)}; the label "
            f"swarmlet.publish.address={match['ip']} limits all ports of its service to one, "
            "and PORT=ADDRESS a single port"
        )
    ranges = f"the two ranges in {quote_input(text)}"
    pairs = _port_pairs(match["target"], match["published"] or "", ranges)
    protocol = _protocol(match["protocol"] or "tcp")
    return [
        {"Protocol": protocol, "TargetPort": t, "PublishedPort": p, "PublishMode": "ingress"}
        for t, p in pairs
    ]


def port_from_fields(fields: Mapping[str, str]) -> Json:
    """Parse one port in the long form, with the keys ``target``, ``published`` and others."""
    allowed = {"target", "published", "protocol", "mode", "name", "app_protocol"}
    if extra := sorted(set(fields) - allowed):
        raise ValueError(f"a port has no {extra[0]}; it has {', '.join(sorted(allowed))}")
    if "target" not in fields:
        raise ValueError("the target port is missing")
    mode = fields.get("mode") or "ingress"
    if mode not in ("host", "ingress"):
        raise ValueError(f"mode host or ingress is wanted, not {quote_input(mode)}")
    port: dict[str, Json] = {
        "Protocol": _protocol(fields.get("protocol") or "tcp"),
        "TargetPort": _port(fields["target"]),
        "PublishMode": mode,
    }
    if fields.get("published", "0") not in _ANY:
        port["PublishedPort"] = _port(fields["published"])
    if fields.get("name"):
        port["Name"] = fields["name"]
    return port


def ports_from_fields(fields: Mapping[str, str]) -> list[Json]:
    """Parse a port in the long form, where ``published`` and ``target`` may be ranges."""
    target, published = fields.get("target", ""), fields.get("published", "")
    if "-" not in target + published:
        return [port_from_fields(fields)]
    ranges = f"the ranges {quote_input(published)} and {quote_input(target)}"
    return [
        port_from_fields({**fields, "target": str(t), "published": str(p)})
        for t, p in _port_pairs(target, published, ranges)
    ]


#: Values of ``published`` that let the cluster choose the port.
_ANY: Final = ("", "0")


def _port_pairs(target: str, published: str, ranges: str) -> list[tuple[int, int]]:
    """Pair each target port with its published one, or with 0. An error names the ``ranges``."""
    targets = _ports(target)
    numbers = [0] * len(targets) if published in _ANY else _ports(published)
    if len(targets) == 1:  # many ports that lead to one
        targets *= len(numbers)
    if len(targets) != len(numbers):
        raise ValueError(f"{ranges} are not equally long")
    return list(zip(targets, numbers, strict=True))


def _protocol(text: str) -> str:
    if text.lower() not in _PROTOCOLS:
        raise ValueError(f"tcp, udp or sctp is wanted, not {quote_input(text)}")
    return text.lower()


def _port(text: str) -> int:
    number = parse_count(text)
    if not 1 <= number <= 65535:
        raise ValueError(f"a port between 1 and 65535 is wanted, not {text}")
    return number


def _ports(text: str) -> list[int]:
    low, _, high = text.partition("-")
    first, last = _port(low), _port(high or low)
    if last < first:
        raise ValueError(f"not a range of ports: {quote_input(text)}")
    if last - first > PORT_RANGE:
        raise ValueError(f"a range of ports has {PORT_RANGE + 1} at most: {quote_input(text)}")
    return list(range(first, last + 1))


# --- mounts -------------------------------------------------------------------------------------

_TRUE: Final = ("true", "t", "1", "yes", "on", "")
_FALSE: Final = ("false", "f", "0", "no", "off")
#: Aliases of the fields of ``--mount``.
_ALIASES: Final = {
    "src": "source",
    "dst": "target",
    "destination": "target",
    "ro": "readonly",
    "read_only": "readonly",
    "bind-create-src": "bind-create-mountpoint",
}


def mount_from_fields(raw_fields: Iterable[tuple[str, str]]) -> Json:
    """A mount of ``type``, ``source``, ``target``, ``readonly`` and the options of its type.

    An option may be repeated, as ``volume-opt`` is.
    """
    pairs = [(_ALIASES.get(key, key), value) for key, value in raw_fields]
    fields = dict(pairs)
    kind = fields.pop("type", "volume").lower()
    if kind == "image":
        raise ValueError("services cannot mount images; copy the files into the service's image")
    target, source = fields.pop("target", ""), fields.pop("source", "")
    if kind not in ("bind", "volume", "tmpfs", "npipe"):
        raise ValueError(f"type bind, volume or tmpfs is wanted, not {quote_input(kind)}")
    if kind != "npipe" and not target.startswith("/"):
        raise ValueError(f"the target of a mount is an absolute path, not {quote_input(target)}")
    mount: dict[str, Json] = {"Type": kind, "Target": target}
    if source:
        mount["Source"] = _source(kind, source)
    elif kind == "bind":
        raise ValueError("a bind mount needs a source")
    if _boolean("readonly", fields.pop("readonly", "false")):
        mount["ReadOnly"] = True
    for key, value in pairs:
        if key in fields:
            _mount_option(mount, kind, key, value)
    return {key: value for key, value in mount.items() if value != {}}


def _boolean(key: str, text: str) -> bool:
    if text.lower() not in _TRUE + _FALSE:
        raise ValueError(f"{key} must be true or false, not {quote_input(text)}")
    return text.lower() in _TRUE


def _source(kind: str, source: str) -> str:
    if kind == "bind" and not source.startswith("/"):
        raise ValueError(
            f"the source of a bind mount is an absolute path, not {quote_input(source)}"
        )
    if kind == "volume" and not VOLUME_NAME.fullmatch(source) and "{{" not in source:
        raise ValueError(f"the name of a volume is wanted, not {quote_input(source)}")
    if kind == "tmpfs":
        raise ValueError("a tmpfs has no source")
    return source


#: Boolean options of mounts, and their fields in the API.
_SWITCHES: Final = {
    "bind-nonrecursive": "NonRecursive",
    "bind-create-mountpoint": "CreateMountpoint",
    "volume-nocopy": "NoCopy",
}


def _mount_option(mount: dict[str, Json], kind: str, key: str, value: str) -> None:
    options: dict[str, Json] = mount.setdefault(f"{kind.capitalize()}Options", {})
    driver = "DriverConfig"
    name, _, rest = value.partition("=")
    match key if key.startswith(kind) else "":
        case switch if switch in _SWITCHES:
            options[_SWITCHES[switch]] = _boolean(key, value)
        case "bind-recursive":
            options |= _recursion(value)
        case "bind-propagation":
            options["Propagation"] = value
        case "volume-driver":
            options.setdefault(driver, {})["Name"] = value
        case "volume-subpath":
            options["Subpath"] = value
        case "volume-opt":
            options.setdefault(driver, {}).setdefault("Options", {})[name] = rest
        case "volume-label":
            options.setdefault("Labels", {})[name] = rest
        case "tmpfs-size":
            options["SizeBytes"] = parse_size(value)
        case "tmpfs-mode":
            options["Mode"] = _octal(value)
        case _:
            raise ValueError(f"a {kind} mount has no {quote_input(key)}")


def _recursion(text: str) -> dict[str, bool]:
    """Parse ``bind-recursive``: how a bind mount treats the mounts below its source."""
    choices = {
        "enabled": {},
        "disabled": {"NonRecursive": True},
        "writable": {"ReadOnlyNonRecursive": True},
        "readonly": {"ReadOnlyForceRecursive": True},
    }
    if text not in choices:
        raise ValueError(f"recursive must be one of {', '.join(choices)}, not {quote_input(text)}")
    return choices[text]


def _octal(text: str) -> int:
    if not re.fullmatch(r"[0-7]{1,5}", text):
        raise ValueError(f"permission bits such as 1777 are wanted, not {quote_input(text)}")
    return int(text, 8)
