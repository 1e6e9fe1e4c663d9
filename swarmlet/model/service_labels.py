"""The table of the service labels that switch on swarmlet's own features.

Validation at the API, ``deploy.x-swarmlet`` and the options of ``service create`` and
``service update`` follow from it.
"""

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from swarmlet.model import placement, prometheus, release, scaling, schedules, volume_labels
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
)

LABELS: Final = {label.name: label for group in GROUPS for label in group.labels}
_KNOWN: Final = {*LABELS, scaling.CURRENT_LABEL}

#: So many unknown labels are compared with the known ones, which takes up to a millisecond each.
_MAX_UNKNOWN: Final = 20


def problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The labels for which a spec is refused, each with the reason."""
    for group in _groups_in_use(spec):
        yield from list(_malformed(group, spec)) or group.problems(spec)


def warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The labels that do not have the effect that their writer expects, each with the reason."""
    for group in _groups_in_use(spec):
        if not any(_malformed(group, spec)):
            yield from group.warnings(spec)
    for name in spec.task_template.container.labels:
        if name in LABELS and name not in spec.labels:
            yield name, "has no effect on containers; set it on the service (deploy.labels)"
    unknown = (name for name in spec.labels if name.startswith(PREFIX) and name not in _KNOWN)
    for name in islice(unknown, _MAX_UNKNOWN):
        if similar := _similar_label(name):
            yield name, f"swarmlet has no such label; did you mean {similar}?"


def _groups_in_use(spec: "ServiceSpec") -> Iterator[LabelGroup]:
    return (group for group in GROUPS if any(label.name in spec.labels for label in group.labels))


def _malformed(group: LabelGroup, spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    for label in group.labels:
        if reason := label.problem(spec.labels):
            yield label.name, reason


def _similar_label(name: str) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 - slow to import, and rarely needed

    known = {label.removeprefix(PREFIX): label for label in LABELS}
    matches = get_close_matches(name.removeprefix(PREFIX)[:100], known, n=1, cutoff=0.8)
    return known[matches[0]] if matches else ""
