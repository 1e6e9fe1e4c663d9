"""Decides which stack owns a named resource (docs/access.md). All access checks use this rule.

A resource belongs to the stack that created it, as its label or the first use of its name shows.
Otherwise the stacks with a grant for it claim it, or else the stack whose prefix its name has.
The admin owns it if there are several claims, or if its name does not fit the only claim.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Final

from swarmlet.model.access import grants as kinds
from swarmlet.model.access.grants import GrantKind
from swarmlet.model.images.store import HUB, ImageReference
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Config, Network, Secret, Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stacks import stack_of
from swarmlet.state import claims
from swarmlet.state.access import grants_of
from swarmlet.state.store import StoreView

#: The owner of all that belongs to no stack.
ADMIN: Final = ""

#: Services have names like the other things, but cannot be granted.
SERVICE: Final = GrantKind("service", "NAME", "", str)

StackObject = Service | Network | Secret | Config


class Owners:
    """Finds the owners of things in a view, which must have all stacks.

    ``label`` is the stack in the label of a volume, which only the nodes know.
    """

    def __init__(self, view: StoreView, stack: str = ADMIN) -> None:
        """``stack`` counts as a stack even if the cluster knows nothing of it yet."""
        self._view = view
        self._stack = stack

    def owner(self, kind: GrantKind, name: str, label: str = "") -> str:
        """The stack that owns a thing, or would own it once it exists; else ``ADMIN``."""
        stack, *rivals = self.claimants(kind, name, label)
        fits = self._stored(kind, name) or name.startswith(claims.prefix_of(kind, stack))
        return stack if fits and not rivals else ADMIN

    def claimants(self, kind: GrantKind, name: str, label: str = "") -> set[str]:
        """The stacks with the best claim on a thing; at least ``ADMIN``."""
        if stored := self._stored(kind, name):
            return {stored.spec.labels.get(STACK_LABEL, ADMIN)}
        known = self._claims.get(kind.name, {})
        makers = {label} if label else set()
        makers.update(*(known[other] for other in claims.matching(kind, known, name)))
        return makers or self.grantees(kind, name) or self.namesakes(kind, name) or {ADMIN}

    def grantees(self, kind: GrantKind, name: str) -> set[str]:
        """The stacks whose grants cover a name."""
        return {
            stack
            for stack, grants in self._view.grants.items()
            if grants.of(kind)
            and (grants.allows(kind, name) or claims.matching(kind, grants.of(kind), name))
        }

    def namesakes(self, kind: GrantKind, name: str) -> set[str]:
        """The stacks, even removed ones, whose prefix best matches a name or its expansions."""
        if kind is kinds.IMAGE and ImageReference(name).registry != HUB:
            return set()
        start, is_variable, _ = name.partition(claims.VARIABLE)
        prefixes = {stack: claims.prefix_of(kind, stack) for stack in self._stacks}
        longest = max(filter(start.startswith, prefixes.values()), key=len, default=None)
        return {
            s for s, p in prefixes.items() if p == longest or (is_variable and p.startswith(start))
        }

    def users(self, kind: GrantKind, name: str) -> set[str]:
        """The stacks whose services use a thing now."""
        if network := kind is kinds.NETWORK and self._view.network_by_name(name):
            return {stack_of(service.spec) for service in self._view.services_in(network.id)}
        return {
            stack_of(service.spec)
            for service in self._view.services()
            if claims.matching(kind, _names_in(service.spec, kind), name)
        }

    def is_contested(self, stack: str, kind: GrantKind, name: str) -> bool:
        """Whether a name that a wildcard grants to this stack belongs to another stack.

        The stack with the most specific grant or earlier use that covers the name wins.
        """

        def precision(value: str) -> int:
            return len(value.strip("*")) if kind.covers(value, name) else 0

        own = max(map(precision, grants_of(self._view, stack).of(kind)), default=0)
        held = [(v, s) for s, grants in self._view.grants.items() for v in grants.of(kind)]
        held += [(v, s) for v, stacks in self._claims.get(kind.name, {}).items() for s in stacks]
        # The route of a wildcard gets the requests for all names below it, so it wins a tie.
        is_below = kind is kinds.HOST and own < precision(name)
        rivals = self.users(kind, f"*{name[-own:]}") if is_below else set()
        rivals.update(other for value, other in held if precision(value) > own)
        return bool(rivals - {stack})

    def _stored(self, kind: GrantKind, name: str) -> StackObject | None:
        view = self._view
        finders: Mapping[GrantKind, Callable[[str], StackObject | None]] = {
            SERVICE: view.service_by_name,
            kinds.ALIAS: view.service_by_name,
            kinds.NETWORK: view.network_by_name,
            kinds.SECRET: view.secrets.by_name,
            kinds.CONFIG: view.configs.by_name,
        }
        return finders[kind](name) if kind in finders else None

    @cached_property
    def _claims(self) -> Mapping[str, claims.Claims]:
        return claims.all_claims(self._view)

    @cached_property
    def _stacks(self) -> set[str]:
        recorded = self._claims.get(claims.STACKS, ())  # these include the stacks of clients
        known = present_stacks(self._view).union(recorded, self._view.grants)
        return (known | {self._stack}) - {ADMIN}


def _names_in(spec: ServiceSpec, kind: GrantKind) -> Iterator[str]:
    container = spec.task_template.container
    yield from (name for used, name in claims.used_names(spec) if used is kind)
    yield from (secret.secret_name for secret in container.secrets if kind is kinds.SECRET)
    yield from (config.config_name for config in container.configs if kind is kinds.CONFIG)


def stack_objects(view: StoreView) -> list[StackObject]:
    return [*view.services(), *view.networks(), *view.secrets.all(), *view.configs.all()]


def present_stacks(view: StoreView) -> set[str]:
    """The stacks that have a service, a network, a secret or a config."""
    return {each.spec.labels.get(STACK_LABEL, ADMIN) for each in stack_objects(view)} - {ADMIN}
