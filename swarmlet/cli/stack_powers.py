"""Power over hosts that stack files ask for, where the cluster gives none (docs/stack-files.md)."""

import copy
from collections.abc import Sequence
from typing import Any

from swarmlet.cli.app import App
from swarmlet.model import host_access

Json = Any


def drop_forbidden_privileges(app: App, specs: Sequence[Json]) -> list[Json]:
    """Specs without what the cluster would refuse them for.

    Swarm ignores ``privileged``, ``devices`` and the like, so many stack files have them and do
    well without. What a service's own labels ask for is meant for swarmlet, and refused there.
    """
    powers = {spec["Name"]: _powers(spec) for spec in specs}
    if not any(powers.values()) or _allows_privileges(app):
        return list(specs)
    permitted_specs = copy.deepcopy(list(specs))
    for spec in permitted_specs:
        for label in powers[spec["Name"]]:
            del spec["TaskTemplate"]["ContainerSpec"]["Labels"][label]
        if powers[spec["Name"]]:
            requested = ", ".join(label.removeprefix("swarmlet.") for label in powers[spec["Name"]])
            app.warn(
                f"service {spec['Name']} runs without {requested}, as in Docker Swarm; "
                "swarmlet update --allow-privileged allows it"
            )
    return permitted_specs


def _powers(spec: Json) -> list[str]:
    return host_access.parse_host_access(
        spec["TaskTemplate"]["ContainerSpec"]["Labels"]
    ).privileged_labels


def _allows_privileges(app: App) -> bool:
    return host_access.is_allowed(app.client.get("/swarm")["Spec"].get("Labels") or {})
