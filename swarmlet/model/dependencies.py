"""Which services of a stack wait for others. A label tells the cluster of ``depends_on``."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from graphlib import TopologicalSorter
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.quantities import quote_input

_T = TypeVar("_T")


class DependencyCondition(StrEnum):
    """What a service must have reached before those that depend on it start."""

    STARTED = "service_started"
    HEALTHY = "service_healthy"
    COMPLETED = "service_completed_successfully"


class Dependency(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, rename="pascal"):
    """A service, by its name in the cluster, that another one waits for.

    A dependency that is not ``required`` may fail or be missing. With ``restart``, a deployment
    that replaces its tasks also replaces those of the service that waits. One that is not
    ``awaited`` is met as soon as the deployment has written its spec.
    """

    service: str
    condition: DependencyCondition = DependencyCondition.STARTED
    required: bool = True
    restart: bool = False
    awaited: bool = True


_OPTIONAL: Final = ":optional"
_ITEM: Final = rf"([\w.-]{{1,63}}):({'|'.join(DependencyCondition)})({_OPTIONAL})?"


def _parse(text: str) -> tuple[Dependency, ...]:
    needs = []
    for item in text.split(","):
        match = re.fullmatch(_ITEM, item.strip(), re.ASCII)
        if match is None:
            raise ValueError(
                f"SERVICE:CONDITION is wanted, such as db:service_healthy, not {quote_input(item)}"
            )
        needs.append(Dependency(match[1], DependencyCondition(match[2]), required=not match[3]))
    return tuple(needs)


#: It has short names, so that no service can wait for one of another stack.
DEPENDS_ON: Final = Label(
    "swarmlet.depends-on",
    _parse,
    help="SERVICE:CONDITION[:optional],... A deployment writes it from depends_on.",
    is_list=True,
    since="0.6",
)

GROUP: Final = LabelGroup((DEPENDS_ON,))


def label_text(stack: str, needs: Iterable[Dependency]) -> str:
    """The value of :data:`DEPENDS_ON` for these dependencies."""
    items = set()
    for need in needs:
        item = f"{need.service.removeprefix(f'{stack}_')}:{need.condition}"
        items.add(item if need.required else item + _OPTIONAL)
    return ",".join(sorted(items))


def dependencies_in(labels: Mapping[str, str]) -> tuple[Dependency, ...]:
    """The dependencies of the service with these labels. Those of a stack may form a cycle."""
    stack = labels.get(STACK_LABEL)
    needs = DEPENDS_ON.get(labels, ()) if stack else ()
    return tuple(replace(need, service=f"{stack}_{need.service}") for need in needs)


def reachable(first: Iterable[_T], further: Callable[[_T], Iterable[_T]]) -> list[_T]:
    """The items of ``first``, and all that repeated calls of ``further`` reach from them.

    Cycles do no harm.
    """
    found: dict[_T, None] = {}
    unseen = list(first)
    while unseen:
        item = unseen.pop()
        if item not in found:
            found[item] = None
            unseen += further(item)
    return list(found)


def deployment_stages(
    names: Sequence[str], after: Mapping[str, Sequence[Dependency]]
) -> list[list[str]]:
    """Group the services into stages; each stage depends only on earlier stages."""
    positions = {name: position for position, name in enumerate(names)}
    graph = {
        name: {wait.service for wait in after.get(name, ()) if wait.service in positions}
        for name in names
    }
    sorter = TopologicalSorter(graph)
    sorter.prepare()
    batches = []
    while sorter.is_active():
        ready = sorted(sorter.get_ready(), key=positions.__getitem__)
        sorter.done(*ready)
        batches.append(ready)
    return batches
