"""Reads what an engine says of a volume."""

import re

from swarmlet.engine.core.convert import parse_instant
from swarmlet.engine.core.dialect import Json
from swarmlet.model.volume_requests import NodeVolume


def parse_volume(volume: Json) -> NodeVolume:
    """Options are left out, because they may hold passwords."""
    driver, options = volume.get("Driver") or "local", volume.get("Options") or {}
    kind = (options.get("type") or "options").replace("none", "bind") if options else ""
    return NodeVolume(
        name=volume["Name"],
        driver=driver,
        storage=kind if driver == "local" else driver,
        labels=volume.get("Labels") or {},
        created_at=parse_instant(volume.get("CreatedAt") or ""),
    )


def mask_passwords(message: str) -> str:
    """An engine repeats the options of a mount that failed. Two commas are one in a password."""
    return re.sub(r"(?<=[, ])(pass|password|secret)=(?:,,|(?!: )[^,])*", r"\1=***", message)
