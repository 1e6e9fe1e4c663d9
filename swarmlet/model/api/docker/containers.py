"""The fields that commands read in an engine's answers about a container.

The daemon passes these answers on. Engines send null for an empty list.
"""

import msgspec

from swarmlet.model.api_parts import Part


class HostConfig(Part, frozen=True):
    pid_mode: str = msgspec.field(default="", name="PidMode")


class ApiContainer(Part, frozen=True):
    id: str = msgspec.field(default="", name="Id")
    #: The ID of its image.
    image: str = ""
    host_config: HostConfig = HostConfig()


class ProcessTable(Part, frozen=True):
    """The output of ``ps`` for a container: each process has one cell for each title."""

    titles: tuple[str, ...] | None = None
    processes: tuple[tuple[str, ...], ...] | None = None


class PathStatus(msgspec.Struct, frozen=True, rename="camel"):
    """A file in a container. ``mode`` has the bits of Go's ``FileMode``, not those of POSIX."""

    mode: int
    link_target: str = ""


class CreatedExec(Part, frozen=True):
    id: str = msgspec.field(name="Id")


class ExecStatus(Part, frozen=True):
    """The state of a command that was started in a running container."""

    running: bool = False
    exit_code: int | None = None
