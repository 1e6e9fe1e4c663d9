"""Says why the scheduler gives a node no task of a service, and with which command it would."""

import shlex
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmlet.control.access.confinement import bars
from swarmlet.control.filters import (
    can_encrypt,
    has_runtime,
    lacks_plugins,
    matches_platform,
    would_run_wrongly,
)
from swarmlet.model.access.grants import command_to_allow_managers
from swarmlet.model.constraints import node_matches, parse_constraint
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.model.specs import Availability, ServiceSpec, stack_of
from swarmlet.state.sidecars import sidecars_of, version_to_start
from swarmlet.state.store import StoreView


class Exclusion(NamedTuple):
    """One cause that keeps tasks off a node. ``reason`` continues the words "the node"."""

    reason: str
    #: Commands, each of which removes this cause.
    cures: tuple[str, ...] = ()
    #: The words before the commands.
    purpose: str = "to change that"

    @property
    def advice(self) -> str:
        return f"{self.purpose}: {', or '.join(self.cures)}" if self.cures else ""


def describe(node_name: str, found: Iterable[Exclusion]) -> str:
    """The causes that keep tasks off a node, each with its cure."""
    parts = (filter(None, (f"node {node_name} {each.reason}", each.advice)) for each in found)
    return "; also, ".join(map("; ".join, parts))


def of_node(node: Node) -> Iterator[Exclusion]:
    """Why a node takes no new task of any service."""
    if node.status.state is not NodeState.READY or node.is_shutting_down:
        yield Exclusion("is not ready")
    if node.spec.availability is not Availability.ACTIVE:
        state = "drained" if node.is_drained else "paused"
        yield Exclusion(f"is {state}", (f"swarmlet node activate {node.display_name}",))


def of_service(view: StoreView, service: Service, node: Node) -> Iterator[Exclusion]:
    """Why a service or one of its sidecars may not run on a node, however empty that is."""
    if bars(view, service, node):
        grant = command_to_allow_managers(stack_of(service.spec))
        yield Exclusion("is a manager, where a deployer's tasks need an admin's grant", (grant,))
    for member in (service, *map(version_to_start, sidecars_of(view, service))):
        yield from _of_spec(member.spec, node)
    if node.is_older and sidecars_of(view, service):
        yield _too_old(service.spec)
    if not can_encrypt(node) and _has_encrypted_network(view, service.spec):
        yield Exclusion(f"cannot encrypt the networks of service {service.spec.name}")


def is_only_barred(view: StoreView, service: Service, node: Node) -> bool:
    """Whether a service would suit a node if its stack had the grant for managers."""
    return bars(view, service, node) and len(list(of_service(view, service, node))) == 1


def _has_encrypted_network(view: StoreView, spec: ServiceSpec) -> bool:
    networks = (view.network(attachment.target) for attachment in spec.effective_networks)
    return any(network.spec.encrypted for network in networks if network)


def _of_spec(spec: ServiceSpec, node: Node) -> Iterator[Exclusion]:
    template = spec.task_template
    for constraint in template.effective_placement.constraints:
        if not node_matches((constraint,), node):
            reason = f"does not meet the constraint {constraint} of service {spec.name}"
            yield Exclusion(reason, tuple(_ways_to_meet(constraint, spec, node)))
    if not matches_platform(template.effective_placement.platforms, node):
        yield Exclusion(f"has a platform for which service {spec.name} has no image")
    if lacks_plugins(template, node):
        yield Exclusion(f"lacks a volume or log driver of service {spec.name}")
    if not has_runtime(template.container.runtime, node):
        yield Exclusion(f"lacks the runtime {template.container.runtime} of service {spec.name}")
    elif would_run_wrongly(template, node):
        yield _too_old(spec)


def _too_old(spec: ServiceSpec) -> Exclusion:
    return Exclusion(f"runs a release of swarmlet that is too old for service {spec.name}")


def _ways_to_meet(constraint: str, spec: ServiceSpec, node: Node) -> Iterator[str]:
    parsed = parse_constraint(constraint)
    if not isinstance(parsed, str) and parsed.key == "node.labels." and parsed.equal:
        label = shlex.quote(f"{parsed.label}={parsed.value}")
        yield f"swarmlet node update --label-add {label} {node.display_name}"
    # Detached: while its data is on a lost node, the update would not end, and the next command
    # of an advice would never run. It stays a command for a Compose project, to fit that chain.
    yield f"swarmlet service update -d --constraint-rm {shlex.quote(constraint)} {spec.name}"
