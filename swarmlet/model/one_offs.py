"""The requests and messages for one-off containers, as of ``run`` (docs/one-offs.md)."""

import posixpath
from collections.abc import Collection
from pathlib import PurePosixPath
from typing import Annotated

import msgspec
from msgspec.structs import replace

from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec
from swarmlet.model.volumes.labels import holds_local_data


class LentPath(msgspec.Struct, frozen=True, rename="pascal"):
    """A path in a one-off container to which the client's files are copied.

    With ``is_returned``, they are copied back at the end.
    """

    target: str
    is_folder: bool = True
    is_returned: bool = True


class Detachment(msgspec.Struct, frozen=True, rename="pascal"):
    #: The container's name under ``as-docker``; "" for one as Compose would choose it.
    name: Annotated[str, msgspec.Meta(pattern=r"^([a-zA-Z0-9][a-zA-Z0-9_.-]{1,127})?$")] = ""
    #: The container is removed at its end.
    auto_remove: bool = False
    #: It runs for its client like any one-off, and only its ended container stays. Where that is
    #: not possible, it runs all the same.
    is_attended: bool = False


class OneOffRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", omit_defaults=True):
    """A request to run a one-off container.

    Empty fields keep the service's settings.

    ``slot`` is a slot's number or a node's name, as in ``web.1``. ``image`` and ``privileged`` are
    for tools beside a task; ``slot`` and ``write_volumes`` are for a service's one-off.

    With a ``task_template``, the one-off has that in place of its service's, which does not change.
    With ``shares_volumes``, a program that the request names writes beside any task.
    """

    cmd: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    user: str = ""
    working_dir: str = ""
    tty: bool = False
    console_size: tuple[int, int] | None = None
    slot: str = ""
    write_volumes: bool = False
    image: str = ""
    privileged: bool = False
    task_template: TaskSpec | None = None
    shares_volumes: bool = False
    lent_paths: tuple[LentPath, ...] = ()
    #: It goes on without its client, and its container stays until somebody removes it.
    detach: Detachment | None = None
    #: It gets the connections to its service, which must have no task.
    service_ports: bool = False

    @property
    def runs_in_background(self) -> bool:
        return self.detach is not None and not self.detach.is_attended


class ForwardRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of a request for connections to a port of a service's tasks."""

    port: int = 0
    slot: str = ""


# --- messages -----------------------------------------------------------------------------------
# The client opens two streams: one for these messages, and one for the command's input and output.
# Then it opens one for each lent path, which carries a tar archive in each direction.


class ResizeOneOff(msgspec.Struct, frozen=True, tag=True):
    lines: int
    columns: int


class StopOneOff(msgspec.Struct, frozen=True, tag=True):
    """Asks for the stop signal, and for SIGKILL after the service's grace period."""


class OneOffNote(msgspec.Struct, frozen=True, tag=True):
    text: str
    is_warning: bool = False


class OneOffStarted(msgspec.Struct, frozen=True, tag=True):
    """The command runs, and its input is read from now on."""


class OneOffEnded(msgspec.Struct, frozen=True, tag=True):
    """The last message. With an ``error``, the command may not have run."""

    exit_status: int
    error: str = ""
    code: str = ""
    advice: str = ""
    #: The ID of a detached one-off's container, which has only started.
    container_id: str = ""


OneOffOrder = ResizeOneOff | StopOneOff
OneOffReport = OneOffNote | OneOffStarted | OneOffEnded


# --- the container ------------------------------------------------------------------------------


def with_request(spec: ContainerSpec, request: OneOffRequest) -> ContainerSpec:
    """Apply a one-off request's command, variables, user and folder to a container spec.

    As in Compose, a command keeps the entry point, and a new entry point drops the arguments.
    """
    if request.entrypoint:
        spec = replace(spec, command=request.entrypoint, args=())
    variables = {entry.partition("=")[0]: entry for entry in (*spec.env, *request.env)}
    return replace(
        spec,
        args=request.cmd or spec.args,
        env=tuple(variables.values()),
        user=request.user or spec.user,
        dir=request.working_dir or spec.dir,
    )


def written_mounts(spec: ContainerSpec) -> list[Mount]:
    """The mounts through which a container can change files that outlast it."""
    named = (mount for mount in spec.mounts if mount.source and not mount.read_only)
    return [mount for mount in named if mount.type == "volume" or holds_local_data(mount)]


def runs_own_program(request: OneOffRequest) -> bool:
    """Whether a one-off names no program, and so starts that of the service's tasks.

    Entry points pass options that come alone on to their program.
    """
    words = request.entrypoint if any(request.entrypoint) else request.cmd
    return not words or words[0].startswith("-")


def is_image_data(mount: Mount, declared: Collection[str]) -> bool:
    """Whether a mount has files that the image declares as its own data, with ``VOLUME``."""
    target = PurePosixPath(posixpath.normpath(mount.target))
    paths = (PurePosixPath(posixpath.normpath(path)) for path in declared)
    return any(target.is_relative_to(path) or path.is_relative_to(target) for path in paths)
