"""What ``service why`` and the dashboard say about the placement of a service."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from swarmlet.control.evictions import eviction_of
from swarmlet.control.placement.measured_use import expected_usage
from swarmlet.control.placement.preferences import find_partner
from swarmlet.control.restart import newest_attempt
from swarmlet.model import capabilities, placement
from swarmlet.model.labels import Place
from swarmlet.model.objects import EvictionReason, Service
from swarmlet.model.quantities import format_bytes
from swarmlet.state.store import StoreView

_MAX_LINES: Final = 3
_MAX_SLOTS: Final = 50


def policy_notes(view: StoreView, service: Service) -> Iterator[str]:
    """Lines that list a service's placement settings, and warn of those that cannot work."""
    labels = service.spec.labels
    cluster = view.cluster_labels
    settings = []
    for label in placement.GROUP.on(Place.SERVICE):
        setting = label.name.removeprefix(placement.PREFIX)
        if label.name in labels:
            settings.append(f"{setting} {labels[label.name]}")
        elif label.name in cluster and Place.CLUSTER in label.places:
            settings.append(f"{setting} {cluster[label.name]} (cluster)")
    if not settings:
        return
    yield "; ".join(settings)
    for label in placement.AFFINITY_LABELS:
        for name in label.get(labels, ()):
            if find_partner(view, service, name) is None:
                yield f"{label.name} names {name}, and there is no such service"
    policy = placement.placement_policy(labels, cluster)
    if not view.supports(capabilities.PLACEMENT_POLICIES) and (policy.measured or policy.priority):
        yield placement.NEEDS_UPGRADE
        return
    usage = expected_usage(view, service.id) if policy.measured else None
    if usage:
        cpus = usage.nano_cpus / 1e9
        memory = format_bytes(usage.memory_bytes)
        yield f"a task uses about {cpus:.2f} processors and {memory} of memory"


def eviction_notes(view: StoreView, service: Service) -> Iterator[str]:
    """Lines about a service's current moves, and about preempted slots that do not run yet."""
    tasks = view.open_evictions().get(service.id, {}).values()
    yield from islice(filter(None, (eviction_of(task).message for task in tasks)), _MAX_LINES)
    if queued := sum(not task.is_leaving for task in tasks):
        yield f"{queued} of its tasks {'waits' if queued == 1 else 'wait'} to move"
    yield from islice(_preemption_notes(view, service), _MAX_LINES)


def _preemption_notes(view: StoreView, service: Service) -> Iterator[str]:
    for key in islice(view.unsteady_slots(service.id), _MAX_SLOTS):
        last = newest_attempt(task for task in view.tasks_in_slot(key) if task.node_id)
        if last and last.eviction and last.eviction.reason is EvictionReason.PREEMPTION:
            yield last.eviction.message
