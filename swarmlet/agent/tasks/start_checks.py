"""Checks that a new task could start on this node, before the task that it replaces stops."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import PreparationFailed
from swarmlet.model.access.viewer_socket import DOCKER_SOCKETS
from swarmlet.model.constraints import normalize_architecture
from swarmlet.rpc.core.messages import Assignment

#: No processor runs the programs of two of these. Many do run those of a 32-bit relative.
_DISTINCT: Final = frozenset({"amd64", "arm64", "ppc64le", "riscv64", "s390x"})

#: The kernel's handlers for foreign programs, and how one for ELF files, such as QEMU, reads.
HANDLERS: Final = Path("/proc/sys/fs/binfmt_misc")
_ELF_HANDLER: Final = "magic 7f454c46"


async def require_architecture(engine: Engine, name: str, task: Assignment) -> None:
    """Raise PreparationFailed if this node cannot run the image that its engine calls ``name``.

    An engine creates and starts such a container, which then exits with "exec format error".
    """
    built_for = normalize_architecture((await engine.image(name)).get("Architecture") or "")
    native = normalize_architecture(os.uname().machine)
    if built_for == native or not {built_for, native} <= _DISTINCT:
        return
    if await trio.to_thread.run_sync(_has_emulator):
        return
    image = task.spec.container.image.partition("@")[0]
    raise PreparationFailed(
        f"image {image} is for {built_for}, but this node is {native} and has no emulator; "
        f"build it with --platform linux/{native}"
    )


def _has_emulator() -> bool:
    for handler in HANDLERS.glob("*"):
        with suppress(OSError):  # "register" cannot be read
            if _ELF_HANDLER in handler.read_text():
                return True
    return False


async def require_bind_sources(task: Assignment) -> None:
    """Raise PreparationFailed if the source of a bind mount is missing, as the engine would."""
    for mount in task.spec.container.mounts:
        if mount.type not in {"", "bind"} or mount.source in DOCKER_SOCKETS:
            continue
        if mount.bind_options and mount.bind_options.create_mountpoint:
            continue
        if "{{" in mount.source:
            continue  # its template is filled in only for the task that will run here
        if not await trio.to_thread.run_sync(os.path.exists, mount.source):
            raise PreparationFailed(
                f"service {task.service_name} needs the bind source {mount.source}, "
                "which does not exist there"
            )
