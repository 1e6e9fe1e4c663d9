"""The labels of a budget: how many members must serve during planned work (docs/budgets.md)."""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model.labels import Label, LabelGroup, never
from swarmlet.model.quantities import quote_input
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import Labels, ServiceSpec


class Minimum(NamedTuple):
    """A value of ``min-available``: a number, a percentage, or ``majority``."""

    text: str

    def of(self, members: int) -> int:
        """How many of these members must serve. A percentage is rounded up."""
        if self.text == "majority":
            return members // 2 + 1
        number = int(self.text.removesuffix("%"))
        return -(-number * members // 100) if self.text.endswith("%") else number


def _parse_minimum(text: str) -> Minimum:
    if not re.fullmatch(r"[0-9]{1,6}|(100|[0-9]{1,2})%|majority", text):
        raise ValueError(f"a number, a percentage or majority is wanted, not {quote_input(text)}")
    return Minimum(text)


def _parse_name(text: str) -> str:
    if not re.fullmatch(r"[\w.-]{1,63}", text, re.ASCII):
        raise ValueError(f"a name of letters, digits, - and _ is wanted, not {quote_input(text)}")
    return text


MIN_AVAILABLE: Final = Label(
    "swarmlet.min-available",
    _parse_minimum,
    "--min-available",
    "N|N%|majority",
    "Members that must serve during updates, drains and other planned work.",
    strict=True,
    since="0.4",
    needs_upgrade=never,
)
NAME: Final = Label(
    "swarmlet.budget",
    _parse_name,
    "--budget",
    "NAME",
    "Services of a stack that have the same budget name count their members together.",
    strict=True,
    since="0.4",
    needs_upgrade=never,
)


def budget_labels(labels: Labels) -> Labels:
    """Those of a service's labels that make its budget."""
    return {label.name: labels[label.name] for label in GROUP.labels if label.name in labels}


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if MIN_AVAILABLE.name not in spec.labels:
        yield NAME.name, f"it has no effect alone; set {MIN_AVAILABLE.name} on each member"
    elif spec.is_job:
        yield MIN_AVAILABLE.name, "the tasks of a job serve nobody; remove the label"
    elif is_sidecar(spec):
        yield MIN_AVAILABLE.name, "a sidecar has the budget of its main service; set it there"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    minimum, size = MIN_AVAILABLE.read(spec.labels), spec.replicas
    is_alone = NAME.name not in spec.labels and not spec.is_global
    if minimum and is_alone and 0 < size <= minimum.of(size):
        rule = f"{minimum.of(size)} of {size} must serve"
        yield MIN_AVAILABLE.name, f"{rule}, so work that stops a task first waits for an override"


GROUP: Final = LabelGroup((MIN_AVAILABLE, NAME), _problems, _warnings)
