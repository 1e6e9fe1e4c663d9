"""Says in a user's words what a deployment ends: routes, copies and backups. Pure."""

from collections.abc import Iterator, Mapping

from swarmlet.model.https.routes import declared_routes
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import (
    COPIES,
    REPOSITORY,
    SCHEDULE,
    is_opted_out,
    wants_no_backup,
)


def describe_endings(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]
) -> Iterator[str]:
    """A sentence for each loss, when the services ``before`` are replaced by those ``after``."""
    # A route that moves to another service goes on.
    served = {address for spec in after.values() for address in _addresses(spec)}
    for name, old in before.items():
        for address in _addresses(old):
            if address not in served:
                yield f"the route {address} of {name} ends"
        labels = after[name].labels if name in after else {}
        yield from _ending_copies(name, old.labels, labels)
        yield from _ending_backups(name, old.labels, labels)


def _addresses(spec: ServiceSpec) -> list[str]:
    return [host + route.path for route in declared_routes(spec) for host in route.names]


def _ending_copies(name: str, old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    had = COPIES.get(old, 1)
    left = COPIES.get(new, 1)
    if had > left == 1:
        yield f"the copies of the data of {name} on other nodes end"
    elif had > left:
        yield f"the data of {name} will be on {left} nodes, not on {had}"


def _ending_backups(name: str, old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    if _is_without_backups(old):
        return
    if _is_without_backups(new):
        yield f"the data of {name} will not be backed up"
    elif REPOSITORY.name in old and REPOSITORY.name not in new:
        yield f"the backups of {name} to its own place end"
    elif SCHEDULE.name in old and SCHEDULE.name not in new:
        yield f"the backups of {name} by its own schedule end"


def _is_without_backups(labels: Mapping[str, str]) -> bool:
    # The cluster backs up only the volumes that it manages.
    return wants_no_backup(labels) or is_opted_out(labels)
