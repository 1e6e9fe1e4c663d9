"""Closes the ways by which a rehearsal's tasks could reach outside, apart from their networks.

This is the last step before a node is told what to run, so it also holds for one-offs. The overlay
networks are closed in their forwarding records, which mark them as internal.
"""

from collections.abc import Iterator

from swarmlet.model import isolation
from swarmlet.model.access import viewer_socket
from swarmlet.model.naming import COPY_OF_LABEL
from swarmlet.model.objects import Service
from swarmlet.model.serving import ServingRule, rule_of
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec, TaskSpec, stack_of
from swarmlet.state.store import StoreView


def contained(view: StoreView, spec: TaskSpec) -> TaskSpec:
    """In a rehearsal of the cluster or of a stack, remove a task's access to the outside."""
    if view.is_rehearsal or COPY_OF_LABEL in spec.container.labels:
        return isolation.without_outside(spec)
    return spec


def serving_rule(view: StoreView, spec: ServiceSpec) -> ServingRule:
    """Where a service's tasks must listen. A copy has the rule of its original."""
    rehearsal = view.rehearsal_in(stack_of(spec))
    return (rehearsal.serving.get(spec.name) if rehearsal else None) or rule_of(spec)


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` about the restrictions on a service in a rehearsal."""
    if original := service.spec.labels.get(COPY_OF_LABEL):
        yield f"this is a rehearsal of stack {original}: its tasks reach only each other"
        return
    if not view.is_rehearsal:
        return
    spec = service.spec.template
    if service.attachments or is_sidecar(service.spec):
        yield "in this rehearsal, its tasks reach nothing outside the cluster"
    else:
        yield "in this rehearsal, its tasks have no network, since they are in no overlay network"
    for mount in spec.container.mounts:
        if viewer_socket.is_replaced(mount):
            yield f"in this rehearsal, the socket {mount.target} can only read"
        elif isolation.may_be_remote(mount):
            yield f"in this rehearsal, {mount.target} is an empty local volume"
        elif isolation.has_host_sockets(mount):
            yield f"in this rehearsal, {mount.source} is not mounted"
    for name in sorted(isolation.HOST_LABELS & spec.container.labels.keys()):
        yield f"in this rehearsal, {name} has no effect"
