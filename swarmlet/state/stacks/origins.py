"""Keeps the origin of each service of a stack from one version to the next."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from swarmlet.model.origins import Origin
from swarmlet.model.stacks import Deployment
from swarmlet.state.store import Store


def with_inherited_origins(new: Deployment, history: Sequence[Deployment]) -> Deployment:
    """A new version with the origins of the last one; a rollback with those of its target."""
    if new.returns_to is None:
        return replace(new, service_origins=history[-1].service_origins) if history else new
    for target in history:
        if target.number == new.returns_to:
            return replace(new, origin=target.origin, service_origins=target.service_origins)
    return new


def record_origins(store: Store, stack: str, origins: Mapping[str, Origin]) -> None:
    """Give some services of the newest version these origins. The others keep theirs."""
    if not origins or stack not in store.deployments:
        return
    *earlier, last = store.deployments[stack]
    kept = {name: old for name, old in last.service_origins.items() if store.service_by_name(name)}
    merged = dict(sorted({**kept, **origins}.items()))
    if merged != last.service_origins:
        store.put(store.deployments, stack, (*earlier, replace(last, service_origins=merged)))
