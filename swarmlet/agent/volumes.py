"""Whether volumes that exist on this node are what a task's spec says.

An engine uses a volume that exists as it is, whatever the options of the mount. So after a stack
file has named another server, nodes that have the volume go on with the old one.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import SwarmletError
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import Driver, Mount, VolumeOptions

Json = Any

#: Seconds for an engine, or the plugin that it asks, to say what volumes are. No task waits longer.
WITHIN: Final = 2.0


async def volume_mismatch_warning(engine: Engine, mounts: Iterable[Mount]) -> str:
    """What differs, in a user's words; "" if nothing does, or if the engine does not say."""
    warnings = []
    with trio.move_on_after(WITHIN):
        for mount in filter(_has_volume_options, mounts):
            try:
                volume = await engine.volume(mount.source)
            except SwarmletError:  # there is none yet, or the start itself will tell
                continue
            if different := mismatched_options(mount, volume):
                names = ", ".join(different)
                warnings.append(
                    f"volume {mount.source} already exists with other options ({names})"
                )
    return "; ".join(warnings)


def _has_volume_options(mount: Mount) -> bool:
    """Whether a mount says how its volume is made."""
    options = mount.volume_options
    is_named = mount.type == "volume" and mount.source
    return bool(is_named and options and (options.driver_config or STACK_LABEL in options.labels))


def mismatched_options(mount: Mount, volume: Json) -> list[str]:
    """The names of options that a volume has not as the mount wants it. Values may be secret.

    A mount that asks for none takes any volume, unless that is of its own stack: there the file
    says all.
    """
    options = mount.volume_options or VolumeOptions()
    stack = options.labels.get(STACK_LABEL)
    is_of_stack = stack and (volume.get("Labels") or {}).get(STACK_LABEL) == stack
    if options.driver_config is None and not is_of_stack:
        return []
    driver = options.driver_config or Driver()
    actual_options = volume.get("Options") or {}
    different = [] if _driver(driver.name) == _driver(volume.get("Driver", "")) else ["driver"]
    names = sorted(driver.options.keys() | actual_options.keys())
    return different + [
        name for name in names if _value(driver.options, name) != _value(actual_options, name)
    ]


def _driver(name: str) -> str:
    """A driver's name in full: the engine adds what is left out."""
    return name.removesuffix(":latest") or "local"


def _value(options: Mapping[str, str], name: str) -> object:
    """An option's value; those of mount(8) have no order."""
    value = options.get(name, "")
    return frozenset(value.split(",")) if name == "o" else value
