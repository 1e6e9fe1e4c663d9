"""The tasks of services as Compose would show them: one container for each replica."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.common.services import ports_by_address
from swarmlet.cli.common.task_lookup import RUNNING
from swarmlet.client.api import Client, encode_filters
from swarmlet.client.objects import list_objects
from swarmlet.display.cells import ENDED
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import TASKS, ApiTask
from swarmlet.model.compose_names import container_name
from swarmlet.model.publish_addresses import ANY_IPV4
from swarmlet.model.specs import PortConfig, stack_of

#: The states of a task whose container has run and ended; in the first two, nobody has stopped it.
ENDED_BY_ITSELF: Final = ("complete", "failed")
_EXITED: Final = (*ENDED_BY_ITSELF, "shutdown", "orphaned")


class ComposeContainer(NamedTuple):
    """One replica of a service as Compose would list it.

    ``state`` is Compose's word. A service that has never started has an empty ``task``.
    """

    service: ApiService
    task: ApiTask
    number: int
    state: str

    @property
    def id(self) -> str:
        return self.task.status.container_status.container_id

    @property
    def name(self) -> str:
        return container_name(self.service.spec, self.number)

    @property
    def short_name(self) -> str:
        """The name of this container's service, without the project's prefix."""
        return self.service.spec.name.removeprefix(f"{stack_of(self.service.spec)}_")

    @property
    def is_down(self) -> bool:
        """Whether this container is neither running nor about to start."""
        return self.state == "exited" or not self.task.id

    @property
    def ports(self) -> list[tuple[str, PortConfig]]:
        """Each published port with its address."""
        if self.is_down:
            return []
        # Only the task knows the number that its node has chosen for a port in the mode host.
        shared = (port for port in self.service.ports if port.publish_mode != "host")
        published = dict.fromkeys([*shared, *self.task.status.port_status.ports])
        groups = ports_by_address(self.service.spec.labels, published).items()
        return [(each, port) for at, ports in groups for port in ports for each in at or [ANY_IPV4]]


def exit_status(task: ApiTask) -> int:
    """The status of an ended task. One that was lost, or never started, has not succeeded."""
    code = task.status.container_status.exit_code
    if code is not None and code > 0:
        return code
    has_succeeded = task.status.state == "complete" or (task.status.state, code) == ("shutdown", 0)
    return 0 if has_succeeded else 1


def list_tasks(client: Client, services: Iterable[ApiService]) -> list[ApiTask]:
    ids = [service.id for service in services]
    if not ids:
        return []  # without a filter, the answer would have the tasks of all services
    return list_objects(client, TASKS, encode_filters(service=ids))


def list_containers(client: Client, services: Sequence[ApiService]) -> list[ComposeContainer]:
    tasks = [task for task in list_tasks(client, services) if task.desired_state != "remove"]
    containers: list[ComposeContainer] = []
    for service in sorted(services, key=lambda service: service.spec.name):
        containers += _of_service(service, [t for t in tasks if t.service_id == service.id])
    return containers


def _of_service(service: ApiService, tasks: Sequence[ApiTask]) -> Iterator[ComposeContainer]:
    if service.stopped and not tasks:
        yield ComposeContainer(service, ApiTask("", spec=service.spec.task_template), 1, "created")
    replicas: dict[tuple[int, str], list[ApiTask]] = {}
    for task in tasks:
        node = task.node_id if service.spec.is_global else ""
        replicas.setdefault((task.slot, node), []).append(task)
    wanted = {
        key: attempts
        for key, attempts in replicas.items()
        if any(task.desired_state not in ENDED for task in attempts)
    }
    is_replicated = not (service.spec.is_global or service.spec.is_job)
    if is_replicated and len(wanted) >= service.spec.replicas > 0:
        replicas = wanted  # the others are the history of replicas that were scaled away
    for position, (_, attempts) in enumerate(sorted(replicas.items()), start=1):
        attempts.sort(key=lambda task: (task.desired_state not in ENDED, task.created_at))
        newest, *earlier = reversed(attempts)
        number = position if service.spec.is_global or service.spec.is_job else newest.slot
        # An old version serves on while its successor starts, or finds no node.
        serving = [t for t in earlier if t.status.state in RUNNING and t.desired_state not in ENDED]
        for task in (*serving, newest):
            yield ComposeContainer(service, task, number, _state(task, earlier))


def _state(task: ApiTask, earlier: Sequence[ApiTask]) -> str:
    if task.status.state in RUNNING:
        return "running"
    if task.status.state in _EXITED or (task.desired_state in ENDED and not task.error):
        return "exited"
    has_crashed = bool(earlier) and earlier[0].status.state in ENDED_BY_ITSELF
    return "restarting" if has_crashed else "created"
