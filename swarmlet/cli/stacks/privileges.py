"""What a deployment does with privileges that the cluster does not allow."""

import copy
from collections.abc import Sequence

from swarmlet.cli.app import App
from swarmlet.client.system import get_info
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition
from swarmlet.model import host_access
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ServiceSpec


def drop_forbidden_privileges(app: App, specs: Sequence[Json]) -> list[Json]:
    """Remove the privileges that the cluster does not allow from specs, with a warning.

    Swarm ignores ``privileged``, ``devices`` and the like, so many stack files have them and work
    without. Privileges in a service's own labels are meant for swarmlet: they stay, and are
    refused.
    """
    if not any(map(_privileged_labels, specs)) or _allows_privileges(app):
        return list(specs)
    permitted_specs = copy.deepcopy(list(specs))
    for spec in permitted_specs:
        labels = _privileged_labels(spec)
        for label in labels:
            del spec["TaskTemplate"]["ContainerSpec"]["Labels"][label]
        if labels:
            requested = _without_prefixes(labels)
            app.warn(
                f"service {decode(spec, ServiceSpec).name} runs without {requested}, as in Docker "
                "Swarm; swarmlet update --allow-privileged allows it"
            )
    return permitted_specs


def require_privileges(app: App, specs: Sequence[Json]) -> None:
    """Raise FailedPrecondition for forbidden privileges: under Compose, a service has them."""
    asking = [
        f"service {spec['Name']} needs {_without_prefixes(labels)}"
        for spec in specs
        if (labels := _privileged_labels(spec))
    ]
    if asking and not _allows_privileges(app):
        raise FailedPrecondition(
            f"{'; '.join(asking)}, which this cluster does not allow; nothing was deployed",
            advice="swarmlet update --allow-privileged",
        )


def _without_prefixes(labels: Sequence[str]) -> str:
    return ", ".join(label.removeprefix("swarmlet.") for label in labels)


def _privileged_labels(spec: Json) -> list[str]:
    container = decode(spec, ServiceSpec).task_template.container
    return host_access.parse_host_access(container.labels).privileged_labels


def _allows_privileges(app: App) -> bool:
    return host_access.is_allowed(get_info(app.client).swarm.cluster_labels)
