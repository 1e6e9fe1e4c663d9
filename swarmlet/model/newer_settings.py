"""Finds the settings that a manager of an older release would store, and not act on.

The daemon refuses them until all managers are upgraded. The command refuses them too, because the
manager that it talks to may itself be the older one.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model import capabilities
from swarmlet.model.https.older_options import has_newer_text
from swarmlet.model.https.routes import PROTOCOL, unnumbered
from swarmlet.model.labels import Label, Place
from swarmlet.model.service_labels import SETTINGS
from swarmlet.model.since import FORMATS, SwarmletRelease, knows
from swarmlet.model.specs import ServiceSpec

#: The labels of this release and of earlier ones are let through. Most of them wait for the upgrade
#: with a warning, and the rest are refused by their features, which also look at the workers.
_UNCHECKED: Final = FORMATS["0.3"]


class NewerSetting(NamedTuple):
    """A setting by the name that the user has written, and the release that it needs."""

    name: str
    since: SwarmletRelease


def of_service(spec: ServiceSpec) -> Iterator[NewerSetting]:
    """The labels of a service and its containers that not every release acts on."""
    container_labels = spec.task_template.container.labels
    for place, labels in ((Place.SERVICE, spec.labels), (Place.CONTAINER, container_labels)):
        for name, text in labels.items():
            label = SETTINGS[place].get(unnumbered(name))
            if label and (since := _needed_release(label, text)):
                yield NewerSetting(name, since)


def of_cluster(changed_labels: Mapping[str, str]) -> Iterator[NewerSetting]:
    """The changed cluster labels that not every release acts on, named by their flags.

    An empty value removes a label.
    """
    for name, text in changed_labels.items():
        label = SETTINGS[Place.CLUSTER].get(name)
        if label and text and (since := _needed_release(label, text)):
            yield NewerSetting(label.flag or name, since)


def _needed_release(label: Label[object], text: str) -> SwarmletRelease | None:
    value = label.read({label.name: text})
    # These values are younger than their labels.
    if has_newer_text(label.name, text):
        return capabilities.UNICODE_IN_ROUTES.since
    if label.name == PROTOCOL.name and value == "https":
        return capabilities.ROUTE_OPTIONS.since

    if knows(_UNCHECKED, label) or not label.needs_upgrade(value):
        return None
    return label.since
