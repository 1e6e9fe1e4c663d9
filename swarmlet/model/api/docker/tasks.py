"""The form of tasks in the replies of Docker's API."""

from typing import Final, Generic

from msgspec import field

from swarmlet.model.api.docker.base import JobIteration, Kind, NamedSpec, SpecForm, Stored
from swarmlet.model.api_parts import Part, always
from swarmlet.model.specs import Driver, GenericResource, PortConfig, TaskSpec


class ApiContainerStatus(Part, frozen=True):
    container_id: str = always("")
    pid: int = always(0)
    exit_code: int | None = None


NO_CONTAINER: Final = ApiContainerStatus()


class PortStatus(Part, frozen=True):
    """The ports that a running task has bound on its own node."""

    ports: tuple[PortConfig, ...] = ()


class ApiTaskStatus(Part, frozen=True):
    """The status of a task.

    ``failed_check``, ``unready``, ``cause`` and ``killed_after`` extend Docker's API.
    """

    timestamp: str = ""
    state: str = ""
    message: str = ""
    err: str = ""
    failed_check: str = ""
    unready: str = ""
    cause: str = ""
    killed_after: int | None = None
    container_status: ApiContainerStatus = NO_CONTAINER
    port_status: PortStatus = always(PortStatus())


class AddressRange(Part, frozen=True):
    subnet: str = ""
    range: str = ""
    gateway: str = ""


class IpamOptions(Part, frozen=True):
    driver: Driver | None = None
    configs: tuple[AddressRange, ...] = ()


class DriverState(Part, frozen=True):
    name: str = ""
    options: dict[str, str] = always({})


class TaskNetworkSpec(NamedSpec, frozen=True):
    driver_configuration: Driver | None = None
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    ipam_options: IpamOptions | None = field(default=None, name="IPAMOptions")
    scope: str = ""


class TaskNetwork(Stored, frozen=True):
    """A network to which a task is attached, with the field names of Docker Swarm.

    A network that was removed has only its ID.
    """

    spec: TaskNetworkSpec = TaskNetworkSpec()
    driver_state: DriverState | None = None
    ipam_options: IpamOptions | None = field(default=None, name="IPAMOptions")


class ApiAttachment(Part, frozen=True):
    network: TaskNetwork = TaskNetwork()
    addresses: tuple[str, ...] = ()


class TaskObject(Stored, Generic[SpecForm], frozen=True, kw_only=True):
    labels: dict[str, str] = always({})
    spec: SpecForm
    service_id: str = always("")
    slot: int = 0
    node_id: str = ""
    assigned_generic_resources: tuple[GenericResource, ...] = ()
    status: ApiTaskStatus = ApiTaskStatus()
    desired_state: str = ""
    job_iteration: JobIteration | None = None
    networks_attachments: tuple[ApiAttachment, ...] = ()


class ApiTask(TaskObject[TaskSpec], frozen=True, kw_only=True):
    """A task in the API's replies, as the command line decodes it."""

    spec: TaskSpec = TaskSpec()

    @property
    def error(self) -> str:
        """The task's failed health check and its error in one line; "" if it has neither."""
        error = " ".join(self.status.err.split())
        code = self.status.container_status.exit_code
        if not error and self.status.state == "failed" and code:
            error = f"task: non-zero exit ({code})"
        return "; ".join(filter(None, (self.status.failed_check, self.status.unready, error)))

    @property
    def forced_stop(self) -> str:
        """A remark if the task's program had to be killed at its stop, else ""."""
        seconds = self.status.killed_after
        if seconds is None:
            return ""
        return f"killed after {seconds} s, since it had not ended at its stop signal"


TASKS: Final = Kind("/tasks", ApiTask)
