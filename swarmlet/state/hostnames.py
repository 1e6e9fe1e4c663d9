"""Gives each new task of a service with Compose's meaning the host name of its slot.

MongoDB and RabbitMQ store their host name with their data, and do not find that under another one.
"""

from msgspec.structs import replace

from swarmlet.model import kept_containers
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.objects import Service, Task
from swarmlet.state import formats
from swarmlet.state.store import Store


def with_hostname(store: Store, service: Service, task: Task) -> Task:
    """A new task with the host name that its slot has had, or else gets for good."""
    if store.effective_format < formats.V0_7 or not kept_containers.keeps_containers(service.spec):
        return task
    if task.main_task or not kept_containers.leaves_hostname_open(task.spec):
        return task  # a sidecar has the name of its main task
    named = [other for other in store.tasks_in_slot(task.slot_key) if _hostname_of(other)]
    if not named:
        place = str(task.slot or task.node_id)
        return replace(task, hostname=kept_containers.first_hostname(task.service_name, place))
    latest = max(named, key=lambda t: (bool(t.hostname), bool(t.running_at), t.created_at, t.id))
    return replace(task, hostname=_hostname_of(latest))


def _hostname_of(task: Task) -> str:
    """A task's host name. One of an older release has its container's ID, which its slot keeps."""
    if task.hostname or not kept_containers.leaves_hostname_open(task.spec):
        return task.hostname
    return task.container_id[:SHORT_ID]
