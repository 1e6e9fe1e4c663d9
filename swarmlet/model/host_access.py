"""What a task may do to its host: options of ``docker run`` that Swarm's API has no field for.

Labels stand for them, of a service or of its containers (docs/stack-files.md). The container's own
label wins; what of them changes replaces the tasks (:attr:`ServiceSpec.template`).
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from swarmlet.model.sizes import parse_size, quote_input

PRIVILEGED: Final = "swarmlet.privileged"
DEVICES: Final = "swarmlet.devices"
SHM_SIZE: Final = "swarmlet.shm-size"
SECURITY: Final = "swarmlet.security-opt"
GPUS: Final = "swarmlet.gpus"

#: Label of the cluster: whether services may ask for what gives power over a host.
ALLOWED: Final = "swarmlet.allow-privileged"

ALL_GPUS: Final = -1

_DEVICE: Final = re.compile(r"(/[^:,]+)(?::(/[^:,]+))?(?::([rwm]{1,3}))?")

#: Between options; not between the categories of ``label=level:s0:c100,c200``.
_SEPARATOR: Final = re.compile(r",(?!\s*c[0-9])")

#: Security options that take power away: anybody may ask for these.
_HARMLESS: Final = frozenset({"no-new-privileges:true"})


class Device(NamedTuple):
    """A device of the host, and where and how a container has it."""

    source: str
    target: str
    permissions: str


class HostAccess(NamedTuple):
    """What the labels ask for. ``gpus`` is a number, or all of them; ``shm_size`` is in bytes."""

    privileged: bool = False
    devices: tuple[Device, ...] = ()
    shm_size: int = 0
    security: tuple[str, ...] = ()
    gpus: int = 0

    @property
    def privileged_labels(self) -> list[str]:
        """The labels that ask for power over the host."""
        unsafe_options = set(self.security) - _HARMLESS
        requested = {PRIVILEGED: self.privileged, DEVICES: self.devices, SECURITY: unsafe_options}
        return [label for label, value in (requested | {GPUS: self.gpus}).items() if value]


def _parse_bool(text: str) -> bool:
    if text not in {"true", "false"}:
        raise ValueError(f"true or false is wanted, not {quote_input(text)}")
    return text == "true"


def is_allowed(labels: Mapping[str, str]) -> bool:
    """Whether the labels of a cluster let services have power over hosts."""
    return labels.get(ALLOWED) == "true"


def _devices(text: str) -> tuple[Device, ...]:
    devices = []
    for part in _parts(text):
        fits = _DEVICE.fullmatch(part)
        if fits is None:
            raise ValueError(
                f"/dev/x, /dev/x:/dev/y or /dev/x:/dev/y:rwm is wanted, not {quote_input(part)}"
            )
        devices.append(Device(fits[1], fits[2] or fits[1], fits[3] or "rwm"))
    return tuple(devices)


def _shm_size(text: str) -> int:
    shm_bytes = parse_size(text)
    if not shm_bytes:
        raise ValueError("a size above 0 is wanted")
    return shm_bytes


def _security(text: str) -> tuple[str, ...]:
    return tuple(_security_option(part.strip()) for part in _SEPARATOR.split(text))


def _security_option(text: str) -> str:
    """An option as every engine reads it. Profiles of seccomp go into the API's own field."""
    name, _, value = text.replace(":", "=", 1).partition("=")
    match name, value:
        case "no-new-privileges", "" | "true":
            return "no-new-privileges:true"
        case "seccomp", "unconfined":
            return "seccomp=unconfined"
        case (("apparmor" | "label"), value) if value:
            return f"{name}={value}"
    raise ValueError(
        "no-new-privileges, seccomp=unconfined, apparmor=PROFILE or label=OPTION is wanted, "
        f"not {quote_input(text)}"
    )


def _gpus(text: str) -> int:
    if text == "all":
        return ALL_GPUS
    if not re.fullmatch(r"[1-9][0-9]{0,3}", text):
        raise ValueError(f"all or a number is wanted, not {quote_input(text)}")
    return int(text)


def _parts(text: str) -> list[str]:
    return [part.strip() for part in text.split(",")]


_READERS: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {
    PRIVILEGED: ("privileged", _parse_bool),
    DEVICES: ("devices", _devices),
    SHM_SIZE: ("shm_size", _shm_size),
    SECURITY: ("security", _security),
    GPUS: ("gpus", _gpus),
}


def select_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Those labels that are about this."""
    return {label: labels[label] for label in _READERS if label in labels}


def validate_label(label: str, text: str) -> str:
    """The value of a label as it is. Raises ValueError when it cannot be read."""
    _READERS[label][1](text)
    return text


def problems(labels: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Each label that cannot be read, and why."""
    for label, text in select_labels(labels).items():
        try:
            validate_label(label, text)
        except ValueError as exc:
            yield label, str(exc)


def parse_host_access(labels: Mapping[str, str]) -> HostAccess:
    """What the labels ask for. What cannot be read was never accepted, and grants nothing."""
    invalid = dict(problems(labels))
    fields: dict[str, Any] = {
        _READERS[label][0]: _READERS[label][1](text)
        for label, text in select_labels(labels).items()
        if label not in invalid
    }
    return HostAccess(**fields)
