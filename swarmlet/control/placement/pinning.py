"""Which services keep their tasks in place when a rebalance or a new sidecar would move them."""

from swarmlet.control.restart import runs_once
from swarmlet.model import placement
from swarmlet.model.defaults import update_policy
from swarmlet.model.external_proxies import shutdown_delay
from swarmlet.model.objects import Service
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.state.sidecars import group_spec
from swarmlet.state.store import StoreView


def pin_reason(view: StoreView, service: Service) -> str:
    """Why the tasks of a replicated service must stay where they are, or ""."""
    if not placement.REBALANCE.get(service.spec.labels, default=True):
        return f"{placement.REBALANCE.name} is false"
    if has_local_data(group_spec(view, service).task_template, service.spec.labels):
        return "its data is local"
    if runs_once(service.spec):
        return "its restart condition is none, so its tasks run once"
    start_first = update_policy(service.spec.update_config).start_first
    if service.spec.replicas == 1 and not start_first and shutdown_delay(service.spec):
        return "its proxy would have no task for a while; set the update order to start-first"
    return "its update has not finished" if service.has_open_update else ""
