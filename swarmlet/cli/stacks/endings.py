"""Says in a user's words what a deployment ends: routes, copies and backups. Pure."""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.https.routes import declared_routes, labels_by_route, numbered_routes
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import (
    COPIES,
    REPOSITORY,
    SCHEDULE,
    is_opted_out,
    wants_no_backup,
)


class Ending(NamedTuple):
    """A sentence about a service's loss. It tells all about the change of the ``labels``."""

    service: str
    text: str
    labels: Sequence[str] = ()


def find_endings(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]
) -> Iterator[Ending]:
    """What is lost when the services ``before`` are replaced by those ``after``."""
    # A route that moves to another service goes on.
    routes = (route for spec in after.values() for route in declared_routes(spec))
    served = {host + route.path for route in routes for host in route.names}
    for name, old in before.items():
        labels = after[name].labels if name in after else {}
        yield from _ending_routes(old, labels, served)
        yield from _ending_copies(name, old.labels, labels)
        yield from _ending_backups(name, old.labels, labels)


def _ending_routes(
    old: ServiceSpec, new: Mapping[str, str], served: Container[str]
) -> Iterator[Ending]:
    for number, route in numbered_routes(old).items():
        own = [name for name, text in old.labels.items() if number in labels_by_route({name: text})]
        removed = () if number in labels_by_route(new) else own
        for address in (host + route.path for host in route.names):
            if address not in served:
                yield Ending(old.name, f"the route {address} of {old.name} ends", removed)


def _ending_copies(name: str, old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[Ending]:
    had = COPIES.get(old, 1)
    left = COPIES.get(new, 1)
    if had > left == 1:
        yield Ending(name, f"the copies of the data of {name} on other nodes end", [COPIES.name])
    elif had > left:
        text = f"the data of {name} will be on {left} nodes, not on {had}"
        yield Ending(name, text, [COPIES.name])


def _ending_backups(name: str, old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[Ending]:
    if _is_without_backups(old):
        return
    if _is_without_backups(new):
        yield Ending(name, f"the data of {name} will not be backed up")
    elif REPOSITORY.name in old and REPOSITORY.name not in new:
        yield Ending(name, f"the backups of {name} to its own place end", [REPOSITORY.name])
    elif SCHEDULE.name in old and SCHEDULE.name not in new:
        yield Ending(name, f"the backups of {name} by its own schedule end", [SCHEDULE.name])


def _is_without_backups(labels: Mapping[str, str]) -> bool:
    # The cluster backs up only the volumes that it manages.
    return wants_no_backup(labels) or is_opted_out(labels)
