"""Decides which stack owns a named resource (docs/access.md). All access checks use this rule.

A resource belongs to the stack that created it, as its label or the first use of its name shows.
Otherwise the stacks with a grant for it claim it, or else the stack whose prefix its name has.
The admin owns it if there are several claims, or if its name does not fit the only claim.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Final

from swarmlet.model.access import grants as kinds
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import GrantKind
from swarmlet.model.images.store import HUB, ImageReference
from swarmlet.model.naming import COPY_OF_LABEL, STACK_LABEL
from swarmlet.model.objects import Config, Network, Secret, Service
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state import claims
from swarmlet.state.access import granting_patterns, grants_of, own_grants, selected_services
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
        """The stacks and patterns whose grants cover a name."""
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
        head, separator, _ = start.partition("_")
        if longest is None and separator and stack_patterns.any_matches(self._patterns, head):
            return {head}  # a new stack pushes its images before the cluster knows of it
        return {
            s for s, p in prefixes.items() if p == longest or (is_variable and p.startswith(start))
        }

    def users(self, kind: GrantKind, name: str) -> set[str]:
        """The stacks whose services use a thing now. A copy's files count as its original's."""
        if network := kind is kinds.NETWORK and self._view.network_by_name(name):
            return {stack_of(service.spec) for service in self._view.services_in(network.id)}
        return {
            service.spec.labels.get(COPY_OF_LABEL) or stack_of(service.spec)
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
        granted = (value for grants in self._view.grants.values() for value in grants.of(kind))
        if any(precision(value) > own for value in granted):
            return True

        claimed = self._claims.get(kind.name, {})
        uses = {(v, s) for v, stacks in claimed.items() if precision(v) > own for s in stacks}
        if kind is kinds.HOST and stack in claimed.get(name, ()):
            # A later route for a wildcard must not lock a stack out of the name that it has.
            uses = {(value, other) for value, other in uses if value == name}
        elif kind is kinds.HOST and own < precision(name):
            wildcard = f"*{name[-own:]}"
            uses.update((wildcard, other) for other in self._catch_all_rivals(stack, wildcard))
        return any(self._excludes(other, stack, kind, value) for value, other in uses)

    def _catch_all_rivals(self, stack: str, wildcard: str) -> set[str]:
        """The stacks whose route for a wildcard wins over this stack's grant of that wildcard.

        Such a route gets the requests for all names below it, and each new name takes some away.
        """
        users = self.users(kinds.HOST, wildcard)
        patterns = self._patterns_granted(stack, kinds.HOST, wildcard)
        if not patterns:
            return users
        # A pattern has its range for new names. A page for unknown names, by the admin or by one
        # of its own stacks, must not shut out every later stack.
        outside = (user for user in users if not stack_patterns.any_matches(patterns, user))
        return {s for s in outside if grants_of(self._view, s).allows(kinds.HOST, wildcard)}

    def _excludes(self, user: str, stack: str, kind: GrantKind, name: str) -> bool:
        """Whether the stack ``user``, by having used a name, keeps ``stack`` from using it."""
        if user == stack:
            return False
        if not stack_patterns.any_matches(self._patterns_granted(stack, kind, name), user):
            return True
        # Both have the name by one grant. Such stacks come and go, and no admin frees their names.
        if kind is kinds.HOST:
            specs = (s for each in selected_services(self._view, user) for s in specs_in_use(each))
            return any(name in _names_in(spec, kind) for spec in specs)
        return kind is not kinds.IMAGE  # branches push to one repository, but keep their backups

    def _patterns_granted(self, stack: str, kind: GrantKind, name: str) -> list[str]:
        """The patterns by whose grants a stack may use a name."""
        patterns = filter(stack_patterns.is_pattern, (stack, *granting_patterns(self._view, stack)))
        return [each for each in patterns if own_grants(self._view, each).allows(kind, name)]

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
    def _selectors(self) -> set[str]:
        recorded = self._claims.get(claims.STACKS, ())  # these include the stacks of clients
        known = present_stacks(self._view).union(recorded, self._view.grants)
        return (known | {self._stack}) - {ADMIN}

    @cached_property
    def _patterns(self) -> set[str]:
        return set(filter(stack_patterns.is_pattern, self._selectors))

    @cached_property
    def _stacks(self) -> set[str]:
        return self._selectors - self._patterns


def specs_in_use(service: Service) -> Iterator[ServiceSpec]:
    """A service's spec, and those that tasks can still get while its update has not ended."""
    yield service.spec
    status = service.update_status
    if status and (service.has_open_update or service.is_on_trial):
        yield from filter(None, (service.previous_spec, status.fallback and status.fallback.spec))


def _names_in(spec: ServiceSpec, kind: GrantKind) -> Iterator[str]:
    container = spec.task_template.container
    yield from (name for used, name in claims.used_names(spec) if used is kind)
    yield from (secret.secret_name for secret in container.secrets if kind is kinds.SECRET)
    yield from (config.config_name for config in container.configs if kind is kinds.CONFIG)


def stack_objects(view: StoreView) -> list[StackObject]:
    return [*view.services(), *view.networks(), *view.secrets.all(), *view.configs.all()]


def expand_patterns(view: StoreView, selectors: Collection[str]) -> tuple[str, ...]:
    """These stacks, with each pattern replaced by those that match it, even removed ones.

    Nodes get names only: one with an older release would match nothing against a pattern.
    """
    patterns = set(filter(stack_patterns.is_pattern, selectors))
    recorded = claims.all_claims(view).get(claims.STACKS, ()) if patterns else ()
    matching = {stack for stack in recorded if stack_patterns.any_matches(patterns, stack)}
    return tuple(sorted(matching.union(selectors) - patterns))


def present_stacks(view: StoreView) -> set[str]:
    """The stacks that have a service, a network, a secret or a config."""
    return {each.spec.labels.get(STACK_LABEL, ADMIN) for each in stack_objects(view)} - {ADMIN}
