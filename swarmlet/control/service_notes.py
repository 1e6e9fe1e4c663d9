"""What features say about a service, in ``service why`` and in the dashboard's details."""

from collections.abc import Callable, Iterable
from typing import Final

from swarmlet.control import (
    allowed_clients,
    connectivity,
    external_proxies,
    fallback,
    host_shutdown,
    one_offs,
    planned_work,
    rehearsal,
    runtimes,
    serving,
    stalls,
    start_order,
)
from swarmlet.control.access import confinement
from swarmlet.control.autoscaling.autoscaler import scaling_notes, scaling_times
from swarmlet.control.https import certificate_status, route_notes
from swarmlet.control.images import mirror as image_mirror
from swarmlet.control.network_policies import records as network_policies
from swarmlet.control.outcomes import outage_grace
from swarmlet.control.placement import notes as placement_notes
from swarmlet.control.releases import status as release
from swarmlet.control.schedules.timing import schedule_notes, schedule_times
from swarmlet.control.sidecars import status as sidecar_status
from swarmlet.control.stacks import plan_supervisor, rollback
from swarmlet.control.volumes import notes as volume_notes
from swarmlet.model import label_places, service_labels
from swarmlet.model.objects import Service
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def _invalid_labels(_view: StoreView, service: Service) -> Iterable[str]:
    """Problems with a service's labels, which an older version may have stored unchecked."""
    problems = (
        *service_labels.problems(service.spec),
        *label_places.service_warnings(service.spec),
    )
    return (f"{name}: {reason}" for name, reason in problems)


#: By topic, a word of at most 8 letters. A source has no lines for a service without its feature.
_SOURCES: Final[dict[str, Callable[[StoreView, Service], Iterable[str]]]] = {
    "image": image_mirror.service_notes,
    "runtime": runtimes.notes,
    "label": _invalid_labels,
    "ready": lambda view, service: serving.warnings(view, service.spec),
    "network": connectivity.service_notes,
    "tls": certificate_status.service_lines,
    "http": route_notes.inactive_notes,
    "volume": volume_notes.service_lines,
    "job": rollback.notes,
    "one-off": one_offs.notes,
    "held": plan_supervisor.notes,
    "order": start_order.notes,
    "schedule": schedule_notes,
    "scaling": scaling_notes,
    "update": fallback.notes,
    "release": release.notes,
    "sidecar": sidecar_status.notes,
    "confined": confinement.notes,
    "placing": placement_notes.policy_notes,
    "eviction": placement_notes.eviction_notes,
    "stopping": external_proxies.notes,
    "reboot": host_shutdown.notes,
    "stall": stalls.notes,
    "clients": allowed_clients.notes,
    "policy": network_policies.notes,
    "closed": rehearsal.notes,
}


def service_notes(view: StoreView, service: Service) -> tuple[tuple[str, str], ...]:
    """The notes of all features about a service, as pairs of a topic and a line."""
    return tuple(
        (topic, line) for topic, source in _SOURCES.items() for line in source(view, service)
    )


def timed_notes(view: StoreView, service: Service, now: Instant) -> list[tuple[str, str]]:
    """The notes that change with time alone."""
    sources = {
        "volume": volume_notes.service_risks,
        "budget": planned_work.notes,
        "drain": planned_work.job_notes,
        "update": outage_grace.notes,
    }
    return [(topic, line) for topic in sources for line in sources[topic](view, service, now)]


def named_times(view: StoreView, service: Service) -> dict[str, Instant]:
    """Map each time that messages about a service may mention from its text to its instant."""
    times = (
        *volume_notes.service_times(view, service),
        *certificate_status.service_times(view, service),
        *schedule_times(view, service),
        *scaling_times(service),
    )
    return {text: instant for text, instant in times if instant}
