"""Decides whether a new task of PostgreSQL can open the data of the server that it replaces.

A server opens only data of its own major version, but some images upgrade older data first. Neither
a name nor a tag tells them apart. So the node starts the new task on a *sample*, an empty database
of the running version (:mod:`swarmlet.agent.volumes.version_trial`).
"""

import posixpath
import re
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.agent.core.check_report import with_output
from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS, normalize_path
from swarmlet.model.specs import ContainerSpec, Mount

#: A script that prints the version of each server in an image.
LIST_SERVERS: Final = """
for server in $(command -v postgres) $(find / -xdev -path '*/bin/postgres' 2>/dev/null); do
  "$server" --version
done
"""

#: What ``postgres --version`` prints. Up to 9.6, a major version had two numbers.
_VERSION: Final = re.compile(r"^postgres \(PostgreSQL\) ([1-9]\.\d+|\d+)", re.MULTILINE)

#: PostgreSQL's own words, when it is started on the data of another major version.
_INCOMPATIBLE: Final = "database files are incompatible with server"

#: The time and the process ID before each line of a server.
_LOG_PREFIX: Final = re.compile(r"[\d-]{10} [\d:.]+ \S+ \[\d+\] ")


class SamplePlace(NamedTuple):
    """Where a new task finds the running server's data: a mount's target, and the path below it."""

    target: str
    path: str

    def is_at(self, folder: str) -> bool:
        """Whether this is the place that a path in the container names."""
        return posixpath.normpath(f"{self.target}/{self.path}") == posixpath.normpath(folder)


class TrialEnd(NamedTuple):
    """What a new task has done with the sample."""

    #: A server has opened the sample, or the task has moved its files.
    has_used_sample: bool = False
    #: None if the task still runs.
    exit_code: int | None = None
    #: A server runs in the task, but on a database that the task has created.
    serves_other_data: bool = False
    output: str = ""


def versions_in(output: str) -> frozenset[str]:
    """The major versions in the output of some ``postgres --version``."""
    return frozenset(_VERSION.findall(output))


def place_of_sample(container: ContainerSpec, data: str) -> SamplePlace | None:
    """Where a task mounts the folder ``data``, which begins with its volume; None if nowhere."""
    for mount in container.mounts:
        subpath = mount.volume_options.subpath if mount.volume_options else ""
        source = posixpath.normpath(posixpath.join(mount.source, subpath))
        if mount.source and not mount.read_only and f"{data}/".startswith(f"{source}/"):
            return SamplePlace(mount.target, posixpath.relpath(data, source))
    return None


def with_sample(container: ContainerSpec, place: SamplePlace, volume: str) -> ContainerSpec:
    """A task's container with the sample's volume, and without any way to change real data."""
    sample = Mount(type="volume", source=volume, target=place.target)
    return replace(container, mounts=(sample, *filter(_is_harmless, container.mounts)))


def _is_harmless(mount: Mount) -> bool:
    if mount.type == "tmpfs":
        return True
    is_bind = mount.type in {"", "bind"}
    return is_bind and mount.read_only and normalize_path(mount.source) not in DOCKER_SOCKETS


def cannot_open(version: str, servers: Collection[str], end: TrialEnd) -> bool:
    """Whether a trial proves that an image with these ``servers`` cannot open data of ``version``.

    A task may also fail because the trial has no network, none of its other volumes, and none of
    its roles and tables. Such a failure must not refuse an upgrade that would work.
    """
    if end.has_used_sample:
        return False  # it upgrades in place; pg_upgrade may dislike the sample, but not the data
    if _INCOMPATIBLE in end.output:
        return True
    if version in servers:
        return False  # it has what an upgrade needs, and may have failed for any reason
    return bool(end.exit_code) or end.serves_other_data


class VersionRefusal(NamedTuple):
    """The facts about an update that is refused."""

    service: str
    data: str
    version: str
    servers: frozenset[str]
    end: TrialEnd

    def message(self, secrets: Iterable[str] | None) -> str:
        """The error for the user. The task's ``secrets`` are masked in what it has printed."""
        newest = max(self.servers - {self.version}, key=float)
        if self.end.serves_other_data:
            outcome = "it has started an empty database in another folder"
        else:
            outcome = with_output("it has failed", _up_to_complaint(self.end.output), secrets)
        return (
            f"the new image has PostgreSQL {newest}, and does not open the data of version "
            f"{self.version} in {self.data}, so the running server was not stopped; use an image "
            f"of version {self.version} or one that upgrades in place, or load a dump into a new "
            f"volume; to deploy it anyway, first run swarmlet stop {self.service}; "
            f"in a trial on an empty database of version {self.version}, {outcome}"
        )


def _up_to_complaint(output: str) -> str:
    """Join a program's output from its first error on into one line, which is then its last."""
    lines = output.splitlines()
    for number, line in enumerate(lines):
        if "FATAL" in line or line.lower().startswith("error"):
            return _LOG_PREFIX.sub("", " ".join(lines[number:]))
    return output
