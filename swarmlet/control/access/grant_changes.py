"""Validates a change of a stack's grants, and describes its effect on the stack's services."""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.control.access import quota, verdict
from swarmlet.control.access.client_rights import name_warnings, require_known_patterns
from swarmlet.control.access.denials import StackScope
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.model import capabilities
from swarmlet.model.access import grants, stack_patterns
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import quote_input
from swarmlet.state.access import granting_patterns, own_grants, selected_services
from swarmlet.state.store import StoreView

#: Values of grants, by the name of their kind.
GrantValues = Mapping[str, Sequence[str]]


def changed_values(
    view: StoreView, stack: str, added: GrantValues, removed: GrantValues
) -> dict[str, tuple[str, ...]]:
    """The grants of a stack after a change. Raises InvalidInput, NotFound, FailedPrecondition."""
    view.require(capabilities.GRANTS)
    stack_patterns.require_selector(stack)
    require_known_patterns(view, [stack])
    values = {name: set(granted) for name, granted in own_grants(view, stack).values.items()}
    for kind, value in set(_parse_grants(removed)):
        if value not in values.get(kind.name, ()):
            _require_not_shared(view, stack, kind, value)
            raise NotFound(
                f"stack {stack} has no grant {kind.option(value)}",
                advice=f"swarmlet grant ls {stack} lists its grants",
            )
        values[kind.name].remove(value)
    for kind, value in _parse_grants(added):
        kept = () if kind.is_single else values.get(kind.name, ())
        values[kind.name] = {*kept, value}
    if sum(map(len, values.values())) > grants.MAX_GRANTS:
        raise InvalidInput(
            f"a stack has at most {grants.MAX_GRANTS} grants", advice="use ranges and wildcards"
        )
    return {name: tuple(sorted(values[name])) for name in sorted(values) if values[name]}


def _require_not_shared(view: StoreView, stack: str, kind: grants.GrantKind, value: str) -> None:
    """Refuse to withdraw a grant from one stack if the stack has it through a pattern."""
    for pattern in granting_patterns(view, stack):
        if value in own_grants(view, pattern).of(kind):
            raise NotFound(
                f"{kind.option(value)} is granted to all stacks {pattern}, not to {stack} alone",
                advice=f"withdraw it from all: swarmlet grant rm '{pattern}' {kind.option(value)}",
            )


def _parse_grants(values: GrantValues) -> Iterator[tuple[grants.GrantKind, str]]:
    if sum(map(len, values.values())) > grants.MAX_GRANTS:
        raise InvalidInput(f"a stack has at most {grants.MAX_GRANTS} grants")
    for name, texts in values.items():
        if (kind := grants.KINDS.get(name)) is None:
            raise InvalidInput(
                f"{quote_input(name)} is no kind of grant",
                advice=f"the kinds are {', '.join(grants.KINDS)}",
            )
        for text in texts:
            try:
                yield kind, kind.canonical(text)
            except ValueError as exc:
                raise InvalidInput(f"--{name}: {exc}") from exc


def warnings(view: StoreView, stack: str) -> Iterator[str]:
    """Where a stack's services exceed its grants, which stop nothing that runs."""
    services = selected_services(view, stack)
    yield from name_warnings(view, [stack])
    for pattern in granting_patterns(view, stack):
        yield f"the grants and the quota of {pattern} apply to {stack} too"
    if exceeding := sorted(s.spec.name for s in services if verdict.judge_stored(view, s)):
        yield (
            "these services exceed the grants; they keep running, and deployers can neither "
            f"change nor enter them: {name_some(exceeding)}"
        )
    for each in quota.quotas_of(view, stack):
        if each.is_exceeded_by(used := quota.stack_use(view, each.selector, each.kind)):
            amount = f"{each.kind.name} {quota.format_amount(each.kind, used)}"
            yield (
                f"stack {each.selector} counts {amount}, above its quota; deployers can only "
                "make changes that need no more"
            )
    if unlimited := sorted(
        s.spec.name for s in services if any(quota.limit_denials(StackScope.of(view, s.spec)))
    ):
        yield (
            "these services lack a limit, so the quota does not bound them until their next "
            f"update by a deployer: {name_some(unlimited)}"
        )
    own = own_grants(view, stack)
    for other in sorted(view.grants.keys() - {stack}):
        others = view.grants[other]
        if any(others.allows(grants.BACKUP, place) for place in own.of(grants.BACKUP)) or any(
            own.allows(grants.BACKUP, place) for place in others.of(grants.BACKUP)
        ):
            yield f"stacks {stack} and {other} share a place for backups; give each its own"
