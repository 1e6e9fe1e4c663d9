"""Lets two services of a stack publish one port, as long as only one of them runs.

Compose's users switch between two profiles with ``stop`` and ``up``. A stopped service keeps its
port against every other stack.
"""

from swarmlet.model.objects import AttachedContainer, Service
from swarmlet.model.specs import PortConfig, stack_of
from swarmlet.state import formats
from swarmlet.state.stopping import is_held
from swarmlet.state.store import Store, StoreView


def rests(view: StoreView, service: Service) -> bool:
    """Whether a service is stopped until a user starts it.

    If the leader has stopped it for a job or a recovery, it must find its ports free afterwards.
    """
    if service.id not in view.stopped:
        return False
    if service.id in view.held_for_jobs or is_held(view, service):
        return False
    return serving_one_off(view, service.id) is None


def serving_one_off(view: StoreView, service_id: str) -> AttachedContainer | None:
    """The one-off that gets a service's connections, as after ``run --service-ports``."""
    for container in view.attached_containers():
        one_off = container.live_one_off
        is_reachable = container.node_id not in view.down_nodes()
        if one_off and one_off.takes_clients and one_off.service_id == service_id and is_reachable:
            return container
    return None


def rival_for(
    view: StoreView, service: Service, port: PortConfig, *, is_resting: bool
) -> Service | None:
    """The service that publishes a port on all nodes, and keeps this one from having it."""
    stack = stack_of(service.spec)
    may_share = bool(stack) and port.publish_mode != "host"
    if view.effective_format < formats.V0_7:
        may_share = False
    for other in view.publishers(port.key):
        if other.id == service.id:
            continue
        if not may_share or stack_of(other.spec) != stack:
            return other
        if not is_resting and not rests(view, other):
            return other
    return None


def mark_publishers(store: Store, service_id: str) -> None:
    """Have the nodes learn that the ports of a stopped service lead to its one-off now."""
    service = store.service(service_id)
    for port in service.ports if service else ():
        store.change.services.update(each.id for each in store.publishers(port.key))
