"""The table of the service labels that switch on swarmlet's own features.

Validation at the API, ``deploy.x-swarmlet`` and the options of ``service create`` and
``service update`` follow from it.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from swarmlet.model import (
    allowed_clients,
    placement,
    prometheus,
    proxies,
    publish_addresses,
    release,
    scaling,
    schedules,
    volume_labels,
)
from swarmlet.model.labels import LabelGroup

if TYPE_CHECKING:
    from swarmlet.model.specs import ServiceSpec

PREFIX: Final = "swarmlet."

GROUPS: Final[tuple[LabelGroup, ...]] = (
    # One line for each feature.
    volume_labels.GROUP,
    schedules.GROUP,
    prometheus.GROUP,
    scaling.GROUP,
    release.GROUP,
    placement.GROUP,
    proxies.GROUP,
    publish_addresses.GROUP,
    allowed_clients.GROUP,
)

LABELS: Final = {label.name: label for group in GROUPS for label in group.labels}


def problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The labels for which a spec is refused, each with the reason."""
    for group in _groups_in_use(spec):
        yield from list(_malformed(group, spec)) or group.problems(spec)


def warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The known labels that do not have the expected effect, each with the reason."""
    for group in _groups_in_use(spec):
        if not any(_malformed(group, spec)):
            yield from group.warnings(spec)


def _groups_in_use(spec: "ServiceSpec") -> Iterator[LabelGroup]:
    return (
        group
        for group in GROUPS
        if any(label.name in spec.labels for label in group.labels) or group.applies(spec)
    )


def _malformed(group: LabelGroup, spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    for label in group.labels:
        if reason := label.problem(spec.labels):
            yield label.name, reason
