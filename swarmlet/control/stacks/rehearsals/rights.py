"""Keeps a rehearsal from giving anybody a right that they lack in production."""

from collections.abc import Iterator

from swarmlet.control.access import quota
from swarmlet.control.access.denials import Denial
from swarmlet.control.stacks.rehearsals.data import Listings
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.naming import COPY_OF_LABEL, STACK_LABEL
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.state.access import grants_of
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView


def require_free_name(view: StoreView, rehearsal: Rehearsal) -> None:
    """Refuse a copy whose name is that of a real stack, or one to which a client has rights."""
    copy = rehearsal.copy
    clients = view.cluster.api_clients if view.cluster else ()
    is_granted = any(stack_patterns.any_matches(client.stacks, copy) for client in clients)
    names = (step.service for plan in rehearsal.plans for step in plan.steps)
    is_used = any(stack_services(view, copy)) or any(map(view.service_by_name, names))
    if is_granted or is_used:
        raise FailedPrecondition(
            f"a rehearsal needs the name {copy}, which a stack, a service or a client has",
            advice="give that another name",
        )


def require_no_copy(view: StoreView, spec: ServiceSpec, old: Service | None) -> None:
    """Refuse a user's write to a copy. It could give production's data a way out."""
    stacks = (stack_of(spec), stack_of(old.spec) if old else "")
    for rehearsal in filter(None, map(view.rehearsal_in, stacks)):
        raise FailedPrecondition(
            f"stack {rehearsal.copy} is a rehearsal, whose services cannot be changed",
            advice="for another version: swarmlet compose up --rehearse --replace",
        )
    if COPY_OF_LABEL in spec.labels or COPY_OF_LABEL in spec.task_template.container.labels:
        raise InvalidInput(f"label {COPY_OF_LABEL}: only a rehearsal sets it; leave it out")


def denials(view: StoreView, rehearsal: Rehearsal, listings: Listings) -> Iterator[Denial]:
    """Why a deployer may not make a copy, although it may make the deployment."""
    yield from _quota_denials(view, rehearsal)
    # In production, the node makes this check before each task. It cannot see through a copy.
    granted = grants_of(view, rehearsal.stack).of(VOLUME)
    for source in rehearsal.sources:
        for volume in listings[source.node_id]:
            is_foreign = volume.labels.get(STACK_LABEL, rehearsal.stack) != rehearsal.stack
            if volume.name in source.names and is_foreign and volume.name not in granted:
                yield Denial(f"volume {volume.name}", "it belongs to another stack")


def _quota_denials(view: StoreView, rehearsal: Rehearsal) -> Iterator[Denial]:
    for each in quota.quotas_of(view, rehearsal.stack):
        others = (r for r in view.rehearsals.values() if r.holds_name)
        counted = (r for r in others if stack_patterns.matches(each.selector, r.stack))
        copies = [service for r in (rehearsal, *counted) for service in _services_of(view, r)]
        total = quota.stack_use(view, each.selector, each.kind)
        total += sum(quota.service_use(view, service, each.kind, copies) for service in copies)
        if each.is_exceeded_by(total):
            yield each.denial("tasks and their copies", total)


def _services_of(view: StoreView, rehearsal: Rehearsal) -> Iterator[Service]:
    """The services of a copy, also those that its plan has yet to create."""
    yield from stack_services(view, rehearsal.copy)
    begun = (plan for plan in view.plans.get(rehearsal.copy, ()) if plan.id == rehearsal.id)
    plan = next(begun, rehearsal.plans[-1] if rehearsal.plans else None)
    for step in plan.pending() if plan else ():
        if spec := decode_spec(step.spec):
            yield Service(id="", spec=spec)
