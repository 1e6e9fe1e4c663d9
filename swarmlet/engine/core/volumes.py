"""Parses an engine's responses and errors about volumes."""

import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import PurePosixPath
from typing import Final

from swarmlet.engine.core.convert import parse_instant
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.volumes.requests import NodeVolume

_STOPPED: Final = frozenset({"created", "exited", "dead", "stopped", "removing"})


def container_name(container: Json) -> str:
    """The name of a container that the engine lists as a user of a volume."""
    return str(container["Names"][0]).lstrip("/")


def is_stopped(container: Json) -> bool:
    """Whether a listed container has no process, and gets none by itself."""
    return container["State"] in _STOPPED


def parse_volume(volume: Json) -> NodeVolume:
    """Parse an inspected volume. Its options are left out, because they may hold passwords."""
    driver, options = volume.get("Driver") or "local", volume.get("Options") or {}
    kind = (options.get("type") or "options").replace("none", "bind") if options else ""
    return NodeVolume(
        name=volume["Name"],
        driver=driver,
        storage=kind if driver == "local" else driver,
        labels=volume.get("Labels") or {},
        created_at=parse_instant(volume.get("CreatedAt") or ""),
    )


def unchecked_volumes(stack: str, granted: Collection[str], names: Iterable[str]) -> list[str]:
    """The volumes that a stack's deployers may mount only because of their names."""
    return [name for name in names if name.startswith(f"{stack}_") and name not in granted]


def confined_volume_problem(stack: str, volume: Json) -> str:
    """Why a stack's deployers may not use an inspected volume; "" if they may.

    An engine mounts an existing volume with the options that it was created with.
    """
    parsed = parse_volume(volume)
    if parsed.storage:
        reason = "has a driver or options, which can mount a folder of the host"
    elif parsed.labels.get(STACK_LABEL, stack) != stack:
        reason = "belongs to another stack"
    else:
        return ""
    command = f"swarmlet grant add {stack} {VOLUME.option(parsed.name)}"
    return f"the existing volume {parsed.name} {reason} (an admin can allow it: {command})"


def anonymous_volumes(container: Json) -> dict[str, str]:
    """The names of the anonymous volumes that a container can write to, by their paths."""
    return {
        mount["Destination"]: mount["Name"]
        for mount in container.get("Mounts") or ()
        if mount.get("RW") and ENGINE_ID.fullmatch(mount.get("Name") or "")
    }


def hidden_data_warnings(container: Json, managed: Collection[str]) -> Iterator[str]:
    """Warn of each path below a managed volume at which the image mounts an anonymous volume."""
    requested = (container.get("HostConfig") or {}).get("Mounts") or ()
    chosen = {PurePosixPath(mount.get("Target") or "") for mount in requested}
    mounts = {
        PurePosixPath(mount["Destination"]): mount["Name"]
        for mount in container.get("Mounts") or ()
        if mount.get("Name") and mount.get("Destination")
    }
    for path, name in sorted(mounts.items()):
        outer = next((mounts[parent] for parent in path.parents if parent in mounts), "")
        if outer in managed and path not in chosen and re.fullmatch("[0-9a-f]{64}", name):
            yield (
                f"the image keeps {path} in an anonymous volume, which goes with the task and is "
                f"in no copy or backup; save its files, then mount {outer} or another volume there"
            )


def mask_passwords(message: str) -> str:
    """Mask the passwords in an engine's error about a mount. ``,,`` escapes a comma in them."""
    return re.sub(r"(?<=[, ])(pass|password|secret)=(?:,,|(?!: )[^,])*", r"\1=***", message)
