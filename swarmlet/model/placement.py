"""The labels of services and of the cluster that decide where tasks run (docs/placement.md)."""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model.constraints import constraint_problems
from swarmlet.model.labels import Label, LabelGroup, Place, one_of
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.quantities import parse_bool, parse_duration, quote_input
from swarmlet.model.specs import ServiceSpec

PREFIX: Final = "swarmlet.placement."
MAX_ITEMS: Final = 8
MAX_PRIORITY: Final = 1_000_000

NEEDS_UPGRADE: Final = (
    "rebalancing, preemption and measured use wait until all managers are upgraded"
)


def _parse_list(text: str) -> tuple[str, ...]:
    if text.count(",") >= MAX_ITEMS:
        raise ValueError(f"at most {MAX_ITEMS} items are allowed")
    return tuple(dict.fromkeys(item.strip() for item in text.split(",")))


def _parse_services(text: str) -> tuple[str, ...]:
    names = _parse_list(text)
    if not all(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", name) for name in names):
        raise ValueError(f"service names such as db,cache are wanted, not {quote_input(text)}")
    return names


def _parse_preferences(text: str) -> tuple[str, ...]:
    expressions = () if text == "none" else _parse_list(text)
    for expression in expressions:
        if constraint_problems([expression]):
            raise ValueError(
                f"a constraint such as node.labels.speed==fast is wanted, "
                f"not {quote_input(expression)}"
            )
    return expressions


def _parse_priority(text: str) -> int:
    if not re.fullmatch(r"[-+]?[0-9]{1,7}", text) or abs(int(text)) > MAX_PRIORITY:
        raise ValueError(
            f"a whole number from -{MAX_PRIORITY} to {MAX_PRIORITY} is wanted, "
            f"not {quote_input(text)}"
        )
    return int(text)


def _parse_delay(text: str) -> int | None:
    return None if text == "off" else parse_duration(text)


def _services_label(key: str, help_: str) -> Label[tuple[str, ...]]:
    return Label(PREFIX + key, _parse_services, f"--{key}", "SERVICES", help_, since="0.2")


#: The cluster's label is the default for its services.
_WITH_DEFAULT: Final = (Place.SERVICE, Place.CLUSTER)

STRATEGY: Final = Label(
    "swarmlet.placement.strategy",
    one_of("spread", "pack"),
    "--placement-strategy",
    "spread|pack",
    "Use as many nodes as possible, or as few.",
    places=_WITH_DEFAULT,
    since="0.2",
)
PREFER: Final = Label(
    "swarmlet.placement.prefer",
    _parse_preferences,
    "--prefer-nodes",
    "CONSTRAINTS",
    "Nodes to fill first, in order, separated by commas; or none.",
    places=_WITH_DEFAULT,
    since="0.2",
)
RESOURCES: Final = Label(
    "swarmlet.placement.resources",
    one_of("reserved", "measured"),
    "--placement-resources",
    "reserved|measured",
    "Place tasks by their reservations, or also by what they use.",
    places=_WITH_DEFAULT,
    since="0.2",
)
AFFINITY: Final = _services_label("affinity", "Run only on nodes that run these services.")
ANTI_AFFINITY: Final = _services_label("anti-affinity", "Never share a node with these services.")
SOFT_AFFINITY: Final = _services_label("soft-affinity", "Prefer nodes that run these services.")
SOFT_ANTI_AFFINITY: Final = _services_label(
    "soft-anti-affinity", "Avoid nodes that run these services."
)
PRIORITY: Final = Label(
    "swarmlet.placement.priority",
    _parse_priority,
    "--priority",
    "N",
    "If no node has room, stop tasks of a lower priority (default 0).",
    since="0.2",
)
REBALANCE: Final = Label(
    "swarmlet.placement.rebalance",
    parse_bool,
    "--rebalance",
    help="Let a rebalance move the tasks.",
    since="0.2",
)
REBALANCE_AFTER: Final = Label(
    "swarmlet.placement.rebalance-after",
    _parse_delay,
    "--rebalance-after",
    "TIME|off",
    "Rebalance this long after a node becomes available.",
    places=(Place.CLUSTER,),
    since="0.2",
)

AFFINITY_LABELS: Final = (AFFINITY, ANTI_AFFINITY, SOFT_AFFINITY, SOFT_ANTI_AFFINITY)


class PlacementPolicy(NamedTuple):
    """A service's placement settings. Other services are named as the user wrote them."""

    pack: bool = False
    prefer: tuple[str, ...] = ()
    measured: bool = False
    priority: int = 0
    affinity: tuple[str, ...] = ()
    anti_affinity: tuple[str, ...] = ()
    soft_affinity: tuple[str, ...] = ()
    soft_anti_affinity: tuple[str, ...] = ()


DEFAULT_POLICY: Final = PlacementPolicy()


def placement_policy(labels: Mapping[str, str], cluster: Mapping[str, str]) -> PlacementPolicy:
    return PlacementPolicy(
        pack=(STRATEGY.read(labels) or STRATEGY.read(cluster)) == "pack",
        prefer=PREFER.get(labels, PREFER.get(cluster, ())),
        measured=(RESOURCES.read(labels) or RESOURCES.read(cluster)) == "measured",
        priority=PRIORITY.get(labels, 0),
        affinity=AFFINITY.get(labels, ()),
        anti_affinity=ANTI_AFFINITY.get(labels, ()),
        soft_affinity=SOFT_AFFINITY.get(labels, ()),
        soft_anti_affinity=SOFT_ANTI_AFFINITY.get(labels, ()),
    )


def placement_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in labels.items() if name.startswith(PREFIX)}


def full_names(spec: ServiceSpec, name: str) -> tuple[str, ...]:
    """The service names to try for a name in an affinity label: ``STACK_name``, then ``name``."""
    stack = spec.labels.get(STACK_LABEL)
    return (f"{stack}_{name}", name) if stack else (name,)


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    policy = placement_policy(spec.labels, {})
    for label in (AFFINITY, SOFT_AFFINITY):
        for name in label.get(spec.labels, ()):
            if spec.name in full_names(spec, name):
                yield label.name, f"{name} is this service; strategy pack keeps its tasks together"
            elif name in policy.anti_affinity + policy.soft_anti_affinity:
                yield label.name, f"{name} is also in an anti-affinity; remove one of the two"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    for name in (STRATEGY.name, PREFER.name):
        if spec.is_global and name in spec.labels:
            yield name, "has no effect on a global service"


GROUP: Final = LabelGroup(
    (STRATEGY, PREFER, RESOURCES, *AFFINITY_LABELS, PRIORITY, REBALANCE, REBALANCE_AFTER),
    _problems,
    _warnings,
)
