"""The table of all labels that users set on services, their containers and the cluster.

Validation, spelling suggestions, the keys of ``deploy.x-swarmlet`` and the options of
``service create``, ``service update`` and ``update`` are derived from it.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.model import (
    allowed_clients,
    autoscaling,
    basic_labels,
    budgets,
    daemon_ports,
    dependencies,
    encryption,
    external_proxies,
    hooks,
    host_access,
    placement,
    pressure,
    prometheus,
    publish_addresses,
    releases,
    return_points,
    risks,
    runtimes,
    serving,
    sidecars,
)
from swarmlet.model.access import viewer_socket
from swarmlet.model.https import acme_settings
from swarmlet.model.https import routes as http_routes
from swarmlet.model.https import settings as http_settings
from swarmlet.model.images import store as images
from swarmlet.model.labels import LabelGroup, Place
from swarmlet.model.logs import settings as log_settings
from swarmlet.model.network_policies import labels as network_policy
from swarmlet.model.schedules import labels as schedules
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import default_policy, writers
from swarmlet.model.volumes import labels as volume_labels

PREFIX: Final = "swarmlet."

GROUPS: Final[tuple[LabelGroup, ...]] = (
    # One line for each feature, in the order of their options in --help.
    basic_labels.GROUP,
    http_routes.GROUP,
    http_settings.GROUP,
    acme_settings.GROUP,
    host_access.GROUP,
    runtimes.GROUP,
    viewer_socket.GROUP,
    encryption.GROUP,
    daemon_ports.GROUP,
    volume_labels.GROUP,
    default_policy.GROUP,
    schedules.GROUP,
    prometheus.GROUP,
    autoscaling.GROUP,
    releases.GROUP,
    serving.GROUP,
    hooks.GROUP,
    budgets.GROUP,
    placement.GROUP,
    sidecars.GROUP,
    dependencies.GROUP,
    writers.GROUP,
    return_points.GROUP,
    external_proxies.GROUP,
    publish_addresses.GROUP,
    allowed_clients.GROUP,
    network_policy.GROUP,
    images.GROUP,
    log_settings.GROUP,
    risks.GROUP,
    pressure.GROUP,
)

#: The labels that have an effect at each place, by name.
SETTINGS: Final = {
    place: {label.name: label for group in GROUPS for label in group.on(place)} for place in Place
}
LABELS: Final = SETTINGS[Place.SERVICE]


def problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The malformed labels of a service and the failed checks of its spec, as (label, reason)."""
    yield from malformed(spec.labels, Place.SERVICE).items()
    for group in _groups_to_check(spec):
        yield from group.problems(spec)


def warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The known labels that do not have the expected effect, as (label, reason)."""
    for group in _groups_to_check(spec):
        yield from group.warnings(spec)


def malformed(labels: Mapping[str, str], place: Place) -> dict[str, str]:
    """The parse error of each malformed label of one object, by the label's name."""
    present = (label for name, label in SETTINGS[place].items() if name in labels)
    return {label.name: reason for label in present if (reason := label.problem(labels))}


def _groups_to_check(spec: "ServiceSpec") -> Iterator[LabelGroup]:
    """The label groups (features) that a service uses, except those with a malformed label."""
    present: set[str] = set()
    invalid: set[str] = set()
    container = spec.task_template.container
    for place, labels in ((Place.SERVICE, spec.labels), (Place.CONTAINER, container.labels)):
        present.update(name for name in SETTINGS[place] if name in labels)
        invalid.update(malformed(labels, place))
    for group in GROUPS:
        names = {label.name for label in group.labels}
        if (names & present or group.applies(spec)) and not names & invalid:
            yield group
