"""Tells an admin which grants a stack's deployers lack, since only an admin can add them."""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmlet.control.access import verdict
from swarmlet.control.access.denials import Denial
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import GrantKind
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.objects import ApiClient, Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.access import has_deployer
from swarmlet.state.store import StoreView


def warnings(view: StoreView, client: ApiClient) -> Iterator[str]:
    """Warn of running services that a deployer could not deploy, with the grants it needs."""
    if client.role is not ClientRole.DEPLOYER:
        return
    by_stack = defaultdict[str, list[Denial]](list)
    for service in sorted(view.services(), key=lambda service: service.spec.name):
        stack = stack_of(service.spec)
        if stack_patterns.any_matches(client.stacks, stack):
            found = (*verdict.judge_stored(view, service), *verdict.judge_write(view, service))
            by_stack[stack] += (denial.of(service.spec.name) for denial in found)
    for stack, denials in by_stack.items():
        if options := _grant_options(denials):
            yield (
                f"stack {stack} uses more than it is granted, so {client.name} cannot deploy it; "
                f"to allow that to its deployers: swarmlet grant add {shlex.quote(stack)} {options}"
            )
        if others := [denial for denial in denials if denial.grant is None]:
            names = name_some(sorted({denial.subject for denial in others}))
            yield f"{client.name} cannot deploy {names} with the present settings; {others[0]}"


def lockout_warnings(view: StoreView, spec: ServiceSpec, old: Service | None) -> Iterator[str]:
    """Warn an admin whose change takes a service beyond the grants of a stack with deployers."""
    stack = stack_of(spec)
    if not has_deployer(view, stack):
        return
    if old and verdict.judge_spec(view, old.spec):
        return  # they are locked out already, perhaps on purpose
    denials = verdict.judge_spec(view, spec)
    effect = f"the deployers of {stack} can neither deploy nor enter {spec.name} after this"
    # Without a grant for one of the settings, those for the others would not help.
    if admin_only := [denial for denial in denials if denial.grant is None]:
        yield f"{effect}; {admin_only[0]}"
    elif denials:
        command = f"swarmlet grant add {shlex.quote(stack)} {_grant_options(denials)}"
        yield f"{effect}; to allow it: {command}"


def _grant_options(denials: Sequence[Denial]) -> str:
    """The options of one ``grant add`` that ends these denials, as far as grants can."""
    needed = defaultdict[GrantKind, list[str]](list)
    for kind, value in (denial.grant for denial in denials if denial.grant):
        if any(kind.covers(other, value) for other in needed[kind]):
            continue
        if kind.is_single:  # the command takes such an option only once
            needed[kind].clear()
        needed[kind].append(value)
    return " ".join(kind.option(value) for kind, values in needed.items() for value in values)
