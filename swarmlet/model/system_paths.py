"""Distinguishes a machine's system paths from paths that may hold a service's data."""

from typing import Final

#: Paths that belong to a machine, not to a service. Each of the folders counts with its content.
_SYSTEM_FOLDERS: Final = ("/proc", "/sys", "/dev", "/run", "/var/run", "/var/lib/docker", "/lib")
_SYSTEM_PATHS: Final = frozenset(
    {"/", "/etc", "/usr", "/var", "/var/log", "/tmp", "/usr/bin/docker"}  # noqa: S108
    | {f"/etc/{name}" for name in ("localtime", "timezone", "hostname", "hosts", "machine-id")}
    | {f"/etc/{name}" for name in ("passwd", "group", "resolv.conf", "os-release")}
)


def is_within(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_system_path(name: str) -> bool:
    """Whether a name is a path of the machine itself, which holds no data of a service."""
    is_system = name in _SYSTEM_PATHS or any(is_within(name, f) for f in _SYSTEM_FOLDERS)
    return is_system and not name.startswith("/var/lib/docker/volumes/")
