"""Validates the rights of API clients, and keeps the names of their stacks apart."""

from collections.abc import Collection, Iterable, Iterator
from difflib import get_close_matches
from typing import Final

from swarmlet.control.access.ownership import present_stacks
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import capabilities
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.objects import ApiClient, Service
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import stack_of
from swarmlet.state.access import has_deployer, own_grants, selected_services
from swarmlet.state.store import StoreView

#: The most stacks of one client.
MAX_STACKS: Final = 100

#: What a message calls a service that its reader must not see.
FOREIGN_SERVICE: Final = "a service outside this stack"


def parse_rights(role: str, stacks: Iterable[str]) -> tuple[ClientRole, tuple[str, ...]]:
    """A client's role and its sorted stacks. Raises InvalidInput."""
    if role not in set(ClientRole):
        raise InvalidInput(f"invalid role {quote_input(role)}: use viewer, deployer or admin")
    names = tuple(sorted(set(stacks)))
    if len(names) > MAX_STACKS:
        raise InvalidInput(f"a client can have at most {MAX_STACKS} stacks")
    for name in names:
        stack_patterns.require_selector(name)
    if role == ClientRole.ADMIN and names:
        raise InvalidInput(
            "an admin cannot be limited to stacks", advice="add --role deployer or --role viewer"
        )
    if role == ClientRole.DEPLOYER and not names:
        raise InvalidInput("a deployer needs at least one stack", advice="name it with --stack")
    return ClientRole(role), names


def require_enforceable(view: StoreView, client: ApiClient, *, is_limited: bool) -> None:
    """Refuse rights that the cluster cannot enforce. ``is_limited`` means ``--deploy-only``."""
    if is_limited and client.role is not ClientRole.DEPLOYER:
        raise InvalidInput(
            "only a deployer can be limited to deployments", advice="add --role deployer"
        )
    if client.role is not ClientRole.ADMIN and not view.supports(capabilities.CLIENT_ROLES):
        raise FailedPrecondition(
            f"a manager with an older release of swarmlet would take a {client.role} for an admin",
            advice="upgrade swarmlet on all managers, and start those that are down",
        )
    if client.deploy_only:
        view.require(capabilities.DEPLOY_ONLY_CLIENTS)
    require_known_patterns(view, client.stacks)


def require_known_patterns(view: StoreView, selectors: Iterable[str]) -> None:
    """Refuse patterns while a manager would neither confine their stacks nor count their quota."""
    if any(map(stack_patterns.is_pattern, selectors)):
        view.require(capabilities.STACK_PATTERNS)


def require_apart(view: StoreView, client: ApiClient) -> None:
    """Refuse a deployer whose stack names overlap an existing stack's or another deployer's."""
    if client.role is ClientRole.DEPLOYER:
        for stack in client.stacks:
            require_no_overlap(view, stack, but=client.name)
        for stack in sorted(present_stacks(view)):
            require_distinct(client, stack)
            _require_meant(view, client, stack)


def _require_meant(view: StoreView, deployer: ApiClient, stack: str) -> None:
    """Refuse a pattern that would hand over an admin's stack, with its secrets, by accident."""
    if stack in deployer.stacks or has_deployer(view, stack) or own_grants(view, stack).confined:
        return
    for pattern in deployer.stacks:
        if stack_patterns.matches(pattern, stack):
            raise FailedPrecondition(
                f"{pattern} matches the existing stack {stack}, which only admins can change",
                advice=f"choose another prefix, or give {deployer.name} that stack by its name too",
            )


def require_no_overlap(view: StoreView, stack: str, but: str = "") -> None:
    """Refuse a stack name that overlaps a stack of any deployer, except the one named ``but``."""
    if view.cluster is None:
        return
    for client in view.cluster.api_clients:
        if client.role is ClientRole.DEPLOYER and client.name != but:
            require_distinct(client, stack)


def require_distinct(deployer: ApiClient, stack: str) -> None:
    """Raise FailedPrecondition if another stack's name overlaps a deployer's: ``a``, ``a_b``."""
    if stack in deployer.stacks:
        return
    for own in deployer.stacks:
        shorter, longer = sorted((own, stack), key=len)
        if longer.startswith(f"{shorter}_"):
            raise FailedPrecondition(
                f"stack {own} of deployer {deployer.name} overlaps stack {stack}: a volume named "
                f"{longer}_data could belong to either",
                advice="name one of them differently, for example with - in place of _",
            )
        if _shares_names(own, stack) or _shares_names(stack, own):
            raise FailedPrecondition(
                f"stack {own} of deployer {deployer.name} overlaps stack {stack}: the name of a "
                "volume or an image could fit either",
                advice="choose another prefix, or a name in lower case with - in place of _",
            )


def _shares_names(pattern: str, stack: str) -> bool:
    """Whether a stack outside a pattern has objects named like those of a stack inside it."""
    if not stack_patterns.is_pattern(pattern) or stack_patterns.matches(pattern, stack):
        return False
    return stack_patterns.matches(pattern, stack.partition("_")[0].lower())


def name_warnings(view: StoreView, selectors: Collection[str]) -> Iterator[str]:
    """Warn of existing stacks that a client's patterns match, and of likely typos in names."""
    present = present_stacks(view)
    patterns = set(filter(stack_patterns.is_pattern, selectors))
    for pattern in sorted(patterns):
        if reached := sorted(s for s in present if stack_patterns.matches(pattern, s)):
            yield f"{pattern} matches these existing stacks: {name_some(reached)}"
    for stack in sorted(set(selectors) - present - patterns):
        for similar in get_close_matches(stack, sorted(present), n=1, cutoff=0.7):
            yield f"there is no stack {stack} yet; did you mean {similar}?"


def new_stack_warnings(view: StoreView, stack: str) -> Iterator[str]:
    """Warn an admin that a new stack matches the pattern of a deployer, who can change it."""
    for client in view.cluster.api_clients if view.cluster else ():
        is_reached = stack not in client.stacks and stack_patterns.any_matches(client.stacks, stack)
        if is_reached and client.role is ClientRole.DEPLOYER and not selected_services(view, stack):
            yield (
                f"stack {stack} matches a pattern of deployer {client.name}, who can change it "
                "and read its secrets; to prevent that, give the stack another name"
            )


def is_hidden_from(view: StoreView, service: Service | None, other: Service | None) -> bool:
    """Whether a stored message about ``service`` must not name ``other``.

    That is so if a client sees the first service's stack, but not the second one's.
    """
    if service is None or other is None or view.cluster is None:
        return False
    stack = stack_of(service.spec)
    other_stack = stack_of(other.spec)
    return any(
        stack_patterns.any_matches(client.stacks, stack)
        and not stack_patterns.any_matches(client.stacks, other_stack)
        for client in view.cluster.api_clients
    )
