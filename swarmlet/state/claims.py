"""Records which stacks have used a name, because volumes, images and backups outlive stacks.

:mod:`swarmlet.control.access.ownership` derives the owner of a resource from these claims.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final

from swarmlet.model.access.grants import ALIAS, BACKUP, HOST, IMAGE, SECRET, VOLUME, GrantKind
from swarmlet.model.https.routes import declared_routes, route_secrets
from swarmlet.model.images.store import ImageReference
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.state import formats
from swarmlet.state.store import Store, StoreView

#: The stacks that have a claim on each name of one kind; "" stands for services outside of stacks.
Claims = dict[str, tuple[str, ...]]

#: The kind of claim that records the name of every stack that has ever existed, and the stacks
#: and patterns that clients have had.
STACKS: Final = "stack"

#: Stands for a slot or an ID in the name of a volume. No valid name contains it.
VARIABLE: Final = "*"


def volume_pattern(spec: ServiceSpec, source: str) -> str:
    """A mount's volume name with the service name filled in, and placeholders for slot and ID."""
    template = volume_labels.STABLE_TEMPLATE
    return re.sub(template, lambda m: spec.name if m[1] == "Service.Name" else VARIABLE, source)


def used_names(spec: ServiceSpec) -> Iterator[tuple[GrantKind, str]]:
    """The resources that a spec refers to by name only, even if the name gets a new owner."""
    container = spec.task_template.container
    labels = spec.labels
    sources = (mount.source for mount in container.mounts if mount.type == "volume")
    yield from ((VOLUME, volume_pattern(spec, source)) for source in sources if source)
    if "_" in (image := ImageReference.parse(container.image).name):  # as in STACK_NAME
        yield IMAGE, image
    secrets = (*route_secrets(labels).values(), labels.get(volume_labels.SECRET.name))
    yield from ((SECRET, name) for name in secrets if name)
    yield from ((HOST, name) for route in declared_routes(spec) for name in route.names)
    place = labels.get(volume_labels.REPOSITORY.name)
    if place and not volume_labels.wants_no_backup(labels):
        yield BACKUP, place.rstrip("/")


def prefix_of(kind: GrantKind, stack: str) -> str:
    """The prefix of a stack's resource names; in lower case for images and aliases."""
    return f"{stack.lower() if kind in {IMAGE, ALIAS} else stack}_"


def matching(kind: GrantKind, names: Iterable[str], name: str) -> list[str]:
    """The ``names`` that can refer to the same resource as ``name``, allowing for placeholders."""

    def produces(pattern: str, text: str) -> bool:
        expression = "([0-9]+|[0-9a-z]{25})".join(map(re.escape, pattern.split(VARIABLE)))
        return bool(re.fullmatch(expression, text.replace(VARIABLE, "1")))

    if kind is not VOLUME:
        return [name] if name in names else []
    candidates = (n for n in names if n == name or VARIABLE in n or VARIABLE in name)
    return [n for n in candidates if n == name or produces(n, name) or produces(name, n)]


def _changed_claims(
    claims: Claims, kind: GrantKind, name: str, stack: str, *, by_admin: bool
) -> Claims:
    """The claims that change when a stack uses a name.

    A second stack gets a claim only if the name has its prefix, or is a host or backup location.
    If an admin deploys the stack with that prefix, it also takes over names that the admin owned.
    """
    known = {other: claims[other] for other in matching(kind, claims, name)}
    fits = name.startswith(prefix_of(kind, stack))
    if fits and by_admin:
        known = {other: tuple(filter(None, stacks)) or (stack,) for other, stacks in known.items()}
    if fits or kind in {HOST, BACKUP} or set().union(*known.values()) <= {stack}:
        known[name] = tuple(sorted({*known.get(name, ()), stack}))
    return {other: stacks for other, stacks in known.items() if claims.get(other) != stacks}


def _put_claims(store: Store, kind: str, changed: Claims) -> None:
    if changed and store.effective_format >= formats.V0_4:
        store.put(store.claims, kind, dict(sorted((store.claims.get(kind, {}) | changed).items())))


def record_stacks(store: Store, stacks: Iterable[str]) -> None:
    """Record new stacks. A new ``a_b`` does not get an existing ``a_b_c``, which may be ``a``'s."""
    known = store.claims.get(STACKS, {})
    new = [stack for stack in stacks if stack and stack not in known]
    for stack in (s for s in new if s.startswith(tuple(f"{other}_" for other in known))):
        for kind, name in _unclaimed_names(store, store.claims):
            if name.startswith(prefix_of(kind, stack)):
                _put_claims(store, kind.name, {name: ("",)})
    _put_claims(store, STACKS, dict.fromkeys(new, ()))


def _unclaimed_names(view: StoreView, claims: Mapping[str, Claims]) -> list[tuple[GrantKind, str]]:
    """The managed volumes and pushed images on which there is no claim."""
    stored = [(VOLUME, name) for group in view.volumes.ordered() for name in group.names]
    stored += [(IMAGE, image.repository) for image in view.images.ordered() if not image.cached]
    return [(k, name) for k, name in stored if not matching(k, claims.get(k.name, {}), name)]


def record_service(store: Store, spec: ServiceSpec, *, by_admin: bool) -> None:
    if store.rehearsal_in(stack_of(spec)):
        return  # claims are never pruned, and each copy has new names
    record_stacks(store, [stack := stack_of(spec)])
    for kind, name in used_names(spec):
        claims = store.claims.get(kind.name, {})
        _put_claims(store, kind.name, _changed_claims(claims, kind, name, stack, by_admin=by_admin))


def record_earlier(store: Store) -> None:
    """Store the claims reconstructed from specs that predate the recording of claims."""
    for kind, claims in _reconstructed_claims(store, store.index).items():
        _put_claims(store, kind, claims)


def all_claims(view: StoreView) -> Mapping[str, Claims]:
    """All claims by kind; reconstructed from specs while the log format cannot store them."""
    return view.claims if view.format >= formats.V0_4 else _reconstructed_claims(view, view.index)


@lru_cache(maxsize=1)  # a deployment has many verdicts on one state
def _reconstructed_claims(view: StoreView, _index: int) -> dict[str, Claims]:
    """The claims derived from the current services and from the stacks' histories.

    An unclaimed name belongs to the admin if it could come from two stacks, as ``a_b_c`` could.
    """
    changes = (
        c for history in view.deployments.values() for d in history for c in d.changes.values()
    )
    encoded = {spec for change in changes for spec in (change.before, change.after, change.stable)}
    specs = [*(s.spec for s in view.services()), *filter(None, map(decode_spec, encoded))]
    uses = {(kind, name, stack_of(spec)) for spec in specs for kind, name in used_names(spec)}
    clients = view.cluster.api_clients if view.cluster else ()
    stacks = set(map(stack_of, specs)).union(view.deployments, *(c.stacks for c in clients))
    found: dict[str, Claims] = {STACKS: dict.fromkeys(stacks - {""}, ())}
    for kind, name, stack in sorted(
        uses, key=lambda use: (not use[1].startswith(prefix_of(use[0], use[2])), use[1:])
    ):
        claims = found.setdefault(kind.name, {})
        claims |= _changed_claims(claims, kind, name, stack, by_admin=False)
    for kind, name in _unclaimed_names(view, found):
        if name.count("_") > 1:
            found.setdefault(kind.name, {})[name] = ("",)
    return found
