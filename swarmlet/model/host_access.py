"""A task's access to its host: the options of ``docker run`` that Swarm's API has no field for.

They are labels of a service or of its containers (docs/stack-files.md). The container's label wins.
A change of one replaces the tasks (:attr:`ServiceSpec.template`).
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, Place, one_of
from swarmlet.model.quantities import parse_size, quote_input

ALL_GPUS: Final = -1

_DEVICE: Final = re.compile(r"(/[^:,]+)(?::(/[^:,]+))?(?::([rwm]{1,3}))?")

#: A comma between options, but not between the categories of ``label=level:s0:c100,c200``.
_SEPARATOR: Final = re.compile(r",(?!\s*c[0-9])")

#: Security options that only drop privileges, and so need no permission.
_HARMLESS: Final = frozenset({"no-new-privileges:true"})


class Device(NamedTuple):
    source: str
    target: str
    permissions: str


class HostAccess(NamedTuple):
    """The host access of a task. ``gpus`` is a count or ``ALL_GPUS``; ``shm_size`` is in bytes."""

    privileged: bool = False
    devices: tuple[Device, ...] = ()
    shm_size: int = 0
    security: tuple[str, ...] = ()
    gpus: int = 0
    namespaces: tuple[str, ...] = ()

    @property
    def privileged_labels(self) -> list[str]:
        """The names of the labels that need the cluster's ``--allow-privileged``."""
        unsafe_options = set(self.security) - _HARMLESS
        requested = {
            PRIVILEGED.name: self.privileged,
            DEVICES.name: self.devices,
            SECURITY.name: unsafe_options,
            GPUS.name: self.gpus,
            NAMESPACES.name: self.namespaces,
        }
        return [name for name, value in requested.items() if value]


def _parse_bool(text: str) -> bool:
    if text not in {"true", "false"}:
        raise ValueError(f"true or false is wanted, not {quote_input(text)}")
    return text == "true"


def _devices(text: str) -> tuple[Device, ...]:
    devices = []
    for part in map(str.strip, text.split(",")):
        match = _DEVICE.fullmatch(part)
        if match is None:
            raise ValueError(
                f"/dev/x, /dev/x:/dev/y or /dev/x:/dev/y:rwm is wanted, not {quote_input(part)}"
            )
        devices.append(Device(match[1], match[2] or match[1], match[3] or "rwm"))
    return tuple(devices)


def _shm_size(text: str) -> int:
    shm_bytes = parse_size(text)
    if not shm_bytes:
        raise ValueError("a size above 0 is wanted")
    return shm_bytes


def _security(text: str) -> tuple[str, ...]:
    return tuple(_security_option(part.strip()) for part in _SEPARATOR.split(text))


def _security_option(text: str) -> str:
    """Normalize a security option for all engines. Seccomp profiles use the API's own field."""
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


def _namespaces(text: str) -> tuple[str, ...]:
    parse = one_of("pid", "ipc", "uts", "cgroup")
    return tuple(parse(word.strip()) for word in text.split(","))


_PLACES: Final = (Place.SERVICE, Place.CONTAINER)

PRIVILEGED: Final = Label(
    "swarmlet.privileged", _parse_bool, "--privileged", "",
    "Give the containers all privileges on the host.", _PLACES,
)  # fmt: skip
DEVICES: Final = Label(
    "swarmlet.devices", _devices, "--device", "PATH[:PATH[:rwm]]",
    "Host device; an update replaces all.", _PLACES,
)  # fmt: skip
SHM_SIZE: Final = Label(
    "swarmlet.shm-size", _shm_size, "--shm-size", "SIZE", "Size of /dev/shm.", _PLACES
)
SECURITY: Final = Label(
    "swarmlet.security-opt", _security, "--security-opt", "OPTION",
    "Option such as no-new-privileges.", _PLACES,
)  # fmt: skip
GPUS: Final = Label(
    "swarmlet.gpus", _gpus, "--gpus", "all|N", "GPUs of the host for each task.", _PLACES
)
NAMESPACES: Final = Label(
    "swarmlet.host-namespaces", _namespaces, places=_PLACES,
    help="Namespaces that the containers share with their node: pid, ipc, uts, cgroup.",
    since="0.5", needs_upgrade=bool,
)  # fmt: skip
ALLOWED: Final = Label(
    "swarmlet.allow-privileged", _parse_bool, "--allow-privileged", "",
    "Allow services to use devices, GPUs and privileged containers.", (Place.CLUSTER,),
)  # fmt: skip

GROUP: Final = LabelGroup((PRIVILEGED, DEVICES, SHM_SIZE, SECURITY, GPUS, NAMESPACES, ALLOWED))
_NAMES: Final = tuple(label.name for label in GROUP.on(Place.CONTAINER))


def is_allowed(labels: Mapping[str, str]) -> bool:
    return ALLOWED.get(labels, default=False)


def select_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: labels[name] for name in _NAMES if name in labels}


def parse_host_access(labels: Mapping[str, str]) -> HostAccess:
    """The access that these labels request. A malformed label grants nothing."""
    return HostAccess(
        privileged=PRIVILEGED.get(labels, default=False),
        devices=DEVICES.get(labels, ()),
        shm_size=SHM_SIZE.get(labels, 0),
        security=SECURITY.get(labels, ()),
        gpus=GPUS.get(labels, 0),
        namespaces=NAMESPACES.get(labels, ()),
    )
