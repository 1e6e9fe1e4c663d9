"""Remembers from which files and commit each service was deployed, across stack versions."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from swarmlet.model.origins import Origin
from swarmlet.model.stacks import Deployment
from swarmlet.state.store import Store


def with_inherited_origins(new: Deployment, history: Sequence[Deployment]) -> Deployment:
    """Copy the services' source files and commits to a new version from the last one.

    A rollback gets those of the version to which it returns.
    """
    if new.returns_to is None:
        return replace(new, service_origins=history[-1].service_origins) if history else new
    for target in history:
        if target.number == new.returns_to:
            return replace(new, origin=target.origin, service_origins=target.service_origins)
    return new


def record_origins(store: Store, stack: str, origins: Mapping[str, Origin]) -> None:
    """Record in a stack's newest version the files and commit of some of its services."""
    if not origins or stack not in store.deployments:
        return
    *earlier, last = store.deployments[stack]
    kept = {name: old for name, old in last.service_origins.items() if store.service_by_name(name)}
    merged = dict(sorted({**kept, **origins}.items()))
    if merged != last.service_origins:
        store.put(store.deployments, stack, (*earlier, replace(last, service_origins=merged)))
