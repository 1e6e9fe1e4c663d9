"""Tells an admin which grants a stack's deployers lack, since only an admin can add them."""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmlet.control.access import verdict
from swarmlet.control.access.confinement import bars
from swarmlet.control.access.denials import Denial
from swarmlet.control.volumes.settings import choose_target
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import MANAGERS, GrantKind, command_to_allow_managers
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.objects import ApiClient, Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.volumes.labels import COPIES
from swarmlet.model.volumes.records import OperationKind, VolumeGroup
from swarmlet.state.access import has_deployer, selected_services
from swarmlet.state.previews import Preview
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels, related_groups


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
        if not any(denial.grant and denial.grant[0] is MANAGERS for denial in denials):
            yield from _copies_on_managers(view, stack, client)


def _copies_on_managers(view: StoreView, stack: str, client: ApiClient) -> Iterator[str]:
    """Warn of copies that cannot take over once a deployer has written a stack's services."""
    services = selected_services(view, stack)
    deployed = Preview(view)
    deployed.write_services({s.spec.name: s.spec for s in services}, by_deployer=True)
    barred = set[str]()
    for service in services:
        for group in related_groups(view, service.id):
            for node in filter(None, map(view.node, _nodes_for_copies(view, group))):
                if bars(deployed, service, node):
                    barred.add(f"{group.title} on {node.display_name}")
    if barred:
        yield (
            f"a deployer's tasks run on no manager, so once {client.name} has deployed {stack}, "
            f"the copy of {name_some(sorted(barred))} cannot take over; to keep that failover: "
            f"{command_to_allow_managers(stack)}"
        )


def _nodes_for_copies(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    """The nodes that hold a group's copies, or are about to."""
    wanted = COPIES.get(group_labels(view, group), 1) - 1
    if wanted:
        yield from (copy.node_id for copy in group.copies)
    if len(group.copies) < wanted:
        yield choose_target(view, group, OperationKind.COPY, lambda _: True)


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
