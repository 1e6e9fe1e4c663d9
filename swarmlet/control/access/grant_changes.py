"""Validates a change of a stack's grants, and describes its effect on the stack's services."""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.control.access import quota, verdict
from swarmlet.control.access.client_rights import typo_warnings
from swarmlet.control.access.denials import StackScope
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.model.access import grants
from swarmlet.model.ids import is_service_name
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import quote_input
from swarmlet.state import formats
from swarmlet.state.access import grants_of
from swarmlet.state.stacks import stack_services
from swarmlet.state.store import StoreView

#: Values of grants, by the name of their kind.
GrantValues = Mapping[str, Sequence[str]]


def changed_values(
    view: StoreView, stack: str, added: GrantValues, removed: GrantValues
) -> dict[str, tuple[str, ...]]:
    """The grants of a stack after a change. Raises InvalidInput, NotFound, FailedPrecondition."""
    if view.format < formats.V0_3:
        raise formats.older_manager("cannot store grants")
    if not is_service_name(stack):
        raise InvalidInput(f"{quote_input(stack)} is no name of a stack")
    values = {name: set(granted) for name, granted in grants_of(view, stack).values.items()}
    for kind, value in set(_parse_grants(removed)):
        if value not in values.get(kind.name, ()):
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
    scope = StackScope(view, stack)
    services = list(stack_services(view, stack))
    yield from typo_warnings(view, [stack])
    if exceeding := sorted(s.spec.name for s in services if verdict.judge_stored(view, s)):
        yield (
            "these services exceed the grants; they keep running, and deployers can neither "
            f"change nor enter them: {name_some(exceeding)}"
        )
    for kind in (grants.CPUS, grants.MEMORY):
        if quota.is_exceeded(scope, kind, used := quota.stack_use(view, stack, kind)):
            yield (
                f"stack {stack} counts {kind.name} {quota.format_amount(kind, used)}, above its "
                "quota; deployers can only make changes that need no more"
            )
    if unlimited := sorted(
        s.spec.name for s in services if any(quota.limit_denials(StackScope.of(view, s.spec)))
    ):
        yield (
            "these services lack a limit, so the quota does not bound them until their next "
            f"update by a deployer: {name_some(unlimited)}"
        )
    for other in sorted(view.grants.keys() - {stack}):
        others = view.grants[other]
        if any(
            others.allows(grants.BACKUP, place) for place in scope.grants.of(grants.BACKUP)
        ) or any(scope.grants.allows(grants.BACKUP, place) for place in others.of(grants.BACKUP)):
            yield f"stacks {stack} and {other} share a place for backups; give each its own"
