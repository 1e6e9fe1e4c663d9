"""Which tasks run on after they have left the lists, and for how long (:mod:`.model.proxies`).

The leader keeps the order to stop from their nodes meanwhile (:mod:`swarmlet.manager.fanout`).
"""

from collections.abc import Iterator

from swarmlet.control.forwarding import is_serving, is_stopping
from swarmlet.model.objects import Service, Task
from swarmlet.model.proxies import SHUTDOWN_DELAY, shutdown_delay
from swarmlet.model.quantities import format_duration
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of


def delay_of(view: StoreView, task: Task) -> int:
    """Nanoseconds that a task runs on which is to stop. One with outdated data stops at once."""
    service = view.service(task.service_id)
    delay = _service_delay(service) if service else 0
    if not delay or not is_served(view, task.service_id):
        return 0
    return 0 if any(g.primary not in {"", task.node_id} for g in groups_of(view, task)) else delay


def _service_delay(service: Service) -> int:
    """During an update, a proxy may still go by the previous labels."""
    delay, status = shutdown_delay(service.spec), service.update_status
    if delay or SHUTDOWN_DELAY.name in service.spec.labels or service.previous_spec is None:
        return delay
    return shutdown_delay(service.previous_spec) if status and status.state.in_progress else 0


def is_served(view: StoreView, service_id: str) -> bool:
    """Whether a proxy finds a task to turn to. If not, a delay only keeps the successors away."""
    down = view.down_nodes()
    return any(is_serving(t) and t.node_id not in down for t in view.active_tasks(service_id))


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """Why tasks still run that are to stop."""
    if delay := _service_delay(service):
        down = view.down_nodes()
        tasks = (t for t in view.stopping_tasks(service.id) if t.node_id not in down)
        if any(is_stopping(task) and delay_of(view, task) for task in tasks):
            yield (
                f"a task runs on for {format_duration(delay)} before it stops, so that a proxy "
                f"can turn to the others ({SHUTDOWN_DELAY.name})"
            )
