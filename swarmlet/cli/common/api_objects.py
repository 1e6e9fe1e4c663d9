"""Services, tasks and nodes as the API answers, with the fields that commands read.

A command that prints an object whole, or writes it back, keeps its JSON for that: these types drop
the fields that they do not know.
"""

from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec import field

from swarmlet.client.typed import decode
from swarmlet.model import older_texts
from swarmlet.model.json_types import Json
from swarmlet.model.naming import docker_name
from swarmlet.model.service_health import HealthReport
from swarmlet.model.specs import PortConfig, ServiceSpec, TaskSpec

T = TypeVar("T")


class _Part(msgspec.Struct, frozen=True, rename=docker_name):
    pass


class _Named(_Part, frozen=True):
    name: str = ""
    labels: dict[str, str] = {}


class _Version(_Part, frozen=True):
    index: int = 0


class ApiObject(_Part, frozen=True):
    """What services, secrets and configs have in common."""

    id: str
    version: _Version = _Version()
    spec: _Named = field(default_factory=_Named)


class ApiRoute(_Part, frozen=True):
    urls: tuple[str, ...] = field(default=(), name="URLs")
    hosts: tuple[str, ...] = ()
    redirect_from: tuple[str, ...] = ()
    path: str = ""
    port: int = 0
    tls: str = ""


class _VirtualIp(_Part, frozen=True):
    network_id: str
    addr: str


class _Endpoint(_Part, frozen=True):
    ports: tuple[PortConfig, ...] = ()
    virtual_ips: tuple[_VirtualIp, ...] = ()
    routes: tuple[ApiRoute, ...] = ()


class _TaskCounts(_Part, frozen=True):
    running_tasks: int = 0
    desired_tasks: int = 0
    completed_tasks: int = 0


class _Status(_Part, frozen=True):
    state: str = ""
    message: str = ""


class ApiState(_Part, frozen=True):
    """Only the state of a node or a task, so that it also fits whatever a Docker Swarm answers."""

    id: str = ""
    service_id: str = ""
    node_id: str = ""
    status: _Status = _Status()


class _JobStatus(_Part, frozen=True):
    stopped: bool = False


class ApiService(_Part, frozen=True):
    """``service_status`` and ``health`` are filled only if the request asked for them."""

    id: str
    spec: ServiceSpec
    previous_spec: ServiceSpec = field(default_factory=ServiceSpec)
    endpoint: _Endpoint = _Endpoint()
    update_status: _Status = _Status()
    job_status: _JobStatus | None = None
    service_status: _TaskCounts = _TaskCounts()
    health: HealthReport = HealthReport()
    stopped: bool = False
    #: It is stopped by a deployment, and not by a user.
    waits_for_job: bool = False

    @property
    def ports(self) -> tuple[PortConfig, ...]:
        """The allocated ports, or else the requested ones."""
        return self.endpoint.ports or self.spec.ports

    @property
    def wanted_tasks(self) -> int:
        """The tasks that must run, by its ``health``; for a job, all that must complete."""
        if self.spec.is_job:
            return self.completions(self.health.desired_tasks + self.health.completed_tasks)
        return self.health.desired_tasks

    def completions(self, default: int) -> int:
        """The number of tasks that a job must complete; ``default`` if its spec names none."""
        job = self.spec.mode.replicated_job
        return default if job is None or job.total_completions is None else job.total_completions


class EditableService(NamedTuple):
    """A service to decide on, and its whole JSON to compare and to write back."""

    details: ApiService
    document: Json

    @classmethod
    def of(cls, document: Json) -> "EditableService":
        return cls(decode(document, ApiService), document)

    @property
    def spec_json(self) -> Json:
        return self.document["Spec"]


class _ContainerStatus(_Part, frozen=True):
    container_id: str = ""
    pid: int = 0
    exit_code: int | None = None


class _TaskStatus(_Status, frozen=True):
    timestamp: str = ""
    err: str = ""
    failed_check: str = ""
    unready: str = ""
    container_status: _ContainerStatus = _ContainerStatus()
    port_status: _Endpoint = _Endpoint()


class _Network(_Part, frozen=True):
    id: str = ""
    spec: _Named = field(default_factory=_Named)


class _Attachment(_Part, frozen=True):
    network: _Network = field(default_factory=_Network)
    addresses: tuple[str, ...] = ()


class ApiTask(_Part, frozen=True):
    id: str
    created_at: str = ""
    service_id: str = ""
    slot: int = 0
    node_id: str = ""
    spec: TaskSpec = TaskSpec()
    status: _TaskStatus = _TaskStatus()
    desired_state: str = ""
    networks_attachments: tuple[_Attachment, ...] = ()

    @property
    def error(self) -> str:
        """The task's failed health check and its error in one line; "" if it has neither."""
        error = " ".join(self.status.err.split())
        code = self.status.container_status.exit_code
        if not error and self.status.state == "failed" and code:
            error = f"task: non-zero exit ({code})"
        return "; ".join(filter(None, (self.status.failed_check, self.status.unready, error)))


class _NodeSpec(_Part, frozen=True):
    role: str = ""
    availability: str = ""
    labels: dict[str, str] = {}


class _Engine(_Part, frozen=True):
    engine_version: str = ""


class _Host(_Part, frozen=True):
    hostname: str = ""
    engine: _Engine = _Engine()


class _NodeStatus(_Status, frozen=True):
    addr: str = ""
    cause: str = ""


class _ManagerStatus(_Part, frozen=True):
    """Empty on a worker."""

    leader: bool = False
    reachability: str = ""
    addr: str = ""


class _Connectivity(_Part, frozen=True):
    behind_nat: bool = field(default=False, name="BehindNAT")
    unreached: tuple[_Host, ...] = ()


class ApiNode(_Part, frozen=True):
    id: str
    version: _Version = _Version()
    spec: _NodeSpec = field(default_factory=_NodeSpec)
    description: _Host = _Host()
    status: _NodeStatus = _NodeStatus()
    manager_status: _ManagerStatus = _ManagerStatus()
    connectivity: _Connectivity | None = None

    @property
    def name(self) -> str:
        return self.description.hostname or self.id

    @property
    def cause(self) -> str | None:
        """Why the node is not ready, or what is wrong with it: a :class:`.objects.NodeCause`."""
        if self.status.cause:
            return self.status.cause
        is_ready = self.status.state == "ready"
        return older_texts.node_cause(self.status.message, is_ready=is_ready)


#: The dashboard runs commands in threads, and msgspec can crash if two are the first to use a type.
_PREPARED: Final = msgspec.json.Decoder(tuple[ApiService, ApiTask, ApiNode])
