"""Says which settings of a service have no equivalent under Compose."""

from collections.abc import Iterator
from typing import Final

from swarmlet.model import (
    allowed_clients,
    basic_labels,
    dependencies,
    hooks,
    host_access,
    publish_addresses,
    runtimes,
    service_labels,
    serving,
    sidecars,
)
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.labels import Place
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.writers import SHARES

#: The labels that the project translates, or that only ask for what Compose does anyway.
_TRANSLATED: Final = {
    *(label.name for label in host_access.GROUP.labels),
    *(label.name for label in hooks.GROUP.labels),
    *(label.name for label in sidecars.GROUP.labels),
    basic_labels.LINKS.name,
    basic_labels.PULL.name,
    basic_labels.RERUN.name,
    dependencies.DEPENDS_ON.name,
    publish_addresses.ADDRESS.name,
    runtimes.RUNTIME.name,
    serving.OPTIONAL.name,
    SHARES.name,
    "swarmlet.ready.expose",
    "swarmlet.volumes.policy",
}

#: What the user loses with the labels that begin with each prefix.
_LOSSES: Final = {
    "swarmlet.volumes.": "its volumes get no copies and no failover",
    "swarmlet.backup.": "its volumes get no backups",
    "swarmlet.schedule": "nothing runs it on its schedule; use cron",
    basic_labels.RESTART_LATER.name: "it stays down after a reboot, unless you set restart",
    "swarmlet.scale.": "it does not scale or sleep by itself",
    "swarmlet.update.": "it is not released in steps",
    "swarmlet.policy.": "no network policy limits its connections",
    "swarmlet.viewer-socket": "it gets no socket of the engine, which would give it root's rights",
    allowed_clients.ALLOW.name: "nothing limits its clients, so its ports open only at 127.0.0.1",
}

_ROUTE: Final = "swarmlet.http."
_OWN_LABELS: Final = (service_labels.PREFIX, "com.docker.stack.", CONTAINER_NAME_LABEL)


def differences_of(spec: ServiceSpec) -> Iterator[str]:
    template = spec.task_template
    yield from _lost_settings(spec)
    if others := sorted(name for name in spec.labels if not name.startswith(_OWN_LABELS)):
        yield f"Compose has no labels of services, so these are dropped: {', '.join(others)}"
    if spec.is_global or template.effective_placement.constraints:
        yield "it runs on this one machine, whatever its placement was"
    if template.reservations.generic_resources:
        yield "it gets no generic resources, such as GPUs"
    privileges = template.container.privileges
    if privileges and privileges.seccomp and privileges.seccomp.mode == "custom":
        yield "it gets the engine's seccomp profile; name its own in security_opt"


def _lost_settings(spec: ServiceSpec) -> Iterator[str]:
    """Yield lines about the swarmlet labels that have no effect under Compose.

    A label that swarmlet gains later is listed too, until the export translates it.
    """
    routes = {name: value for name, value in spec.labels.items() if name.startswith(_ROUTE)}
    if routes:
        hosts = ", ".join(value for name, value in routes.items() if name.endswith(".hosts"))
        yield (
            f"Compose has no routes, so {hosts} needs a reverse proxy with its own certificate "
            "and access rules"
        )
    known = {*service_labels.LABELS, *service_labels.SETTINGS[Place.CONTAINER]}
    present = {*spec.labels, *spec.task_template.container.labels}
    lost = (present & known) - _TRANSLATED - routes.keys()
    for prefix, loss in _LOSSES.items():
        if any(name.startswith(prefix) for name in lost):
            yield loss
    if rest := sorted(name for name in lost if not name.startswith(tuple(_LOSSES))):
        yield f"these settings are dropped: {', '.join(rest)}"
