"""Delays the stop of a task until a reverse proxy has dropped it.

Meanwhile the leader withholds the stop from the task's node (:mod:`swarmlet.manager.fanout`).
"""

from collections.abc import Iterator

from swarmlet.control.forwarding import is_stopping
from swarmlet.model.external_proxies import SHUTDOWN_DELAY, shutdown_delay
from swarmlet.model.objects import Service, Task
from swarmlet.model.quantities import format_duration
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of


def delay_of(view: StoreView, task: Task) -> int:
    """A task's shutdown delay in nanoseconds; 0 if its volumes moved or no other task serves."""
    task = view.task(task.main_task) or task  # a proxy reaches a sidecar through its main task
    service = view.service(task.service_id)
    delay = _service_delay(service) if service else 0
    if not delay or not is_served(view, task.service_id):
        return 0
    return 0 if any(g.primary not in {"", task.node_id} for g in groups_of(view, task)) else delay


def _service_delay(service: Service) -> int:
    """A service's shutdown delay; during an update, that of its previous spec if it has none."""
    delay = shutdown_delay(service.spec)
    status = service.update_status
    if delay or SHUTDOWN_DELAY.name in service.spec.labels or service.previous_spec is None:
        return delay
    return shutdown_delay(service.previous_spec) if status and status.state.in_progress else 0


def is_served(view: StoreView, service_id: str) -> bool:
    """Whether a service has a serving task. If not, a delay would only hold up the successors."""
    down = view.down_nodes()
    return any(t.serves and t.node_id not in down for t in view.active_tasks(service_id))


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about stopping tasks that wait for their shutdown delay."""
    if delay := _service_delay(service):
        down = view.down_nodes()
        tasks = (t for t in view.stopping_tasks(service.id) if t.node_id not in down)
        if any(is_stopping(task) and delay_of(view, task) for task in tasks):
            yield (
                f"a task runs on for {format_duration(delay)} before it stops, so that a proxy "
                f"can turn to the others ({SHUTDOWN_DELAY.name})"
            )
