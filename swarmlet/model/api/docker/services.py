"""The form of services in the replies of Docker's API."""

from typing import Annotated, Final, Generic

from swarmlet.model.api.docker.base import Editable, JobIteration, Kind, SpecForm, Stored
from swarmlet.model.api_parts import Part, always, documented_as
from swarmlet.model.service_health import HealthReport
from swarmlet.model.specs import EndpointSpec, PortConfig, ServiceSpec
from swarmlet.model.update_states import UpdateState


class ApiRoute(Part, frozen=True):
    """An HTTP route that is in effect, an extension of Docker's API."""

    urls: tuple[str, ...] = always((), name="URLs")
    hosts: tuple[str, ...] = always(())
    redirect_from: tuple[str, ...] = always(())
    path: str = always("")
    port: int = always(0)
    tls: str = always("")


class VirtualIp(Part, frozen=True):
    network_id: str
    addr: str


class ApiEndpoint(Part, frozen=True):
    """The published ports, virtual IP addresses and HTTP routes of a service.

    ``spec`` has the requested ports, and ``ports`` the allocated ones.
    """

    spec: EndpointSpec = always(EndpointSpec())
    ports: tuple[PortConfig, ...] = ()
    virtual_ips: tuple[VirtualIp, ...] = ()
    routes: tuple[ApiRoute, ...] = ()


class ApiUpdateStatus(Part, frozen=True):
    """The status of a service's update or rollback.

    The fields after ``message`` extend Docker's API. Releases up to 0.4 lack them.
    """

    state: Annotated[str, documented_as(UpdateState)] = ""
    started_at: str = ""
    completed_at: str = ""
    message: str = always("")
    cause: str = ""
    #: Only for a cause that is a failure.
    reason: str | None = None
    failed_task: str = ""
    wait_cause: str = ""
    waits_for: str | None = None


NO_UPDATE: Final = ApiUpdateStatus()


class ApiJobStatus(Part, frozen=True):
    job_iteration: JobIteration = always(JobIteration())
    last_execution: str = ""
    stopped: bool = False


class ApiTaskCounts(Part, frozen=True):
    running_tasks: int = always(0)
    desired_tasks: int = always(0)
    completed_tasks: int = always(0)


class ServiceObject(Stored, Generic[SpecForm], frozen=True, kw_only=True):
    """``service_status`` and ``health`` are filled only if the request asked for them."""

    spec: SpecForm
    previous_spec: SpecForm | None = None
    endpoint: ApiEndpoint = always(ApiEndpoint())
    update_status: ApiUpdateStatus = NO_UPDATE
    stopped: bool = False
    #: It is stopped by a deployment, and not by a user.
    waits_for_job: bool = False
    job_status: ApiJobStatus | None = None
    service_status: ApiTaskCounts = ApiTaskCounts()
    health: HealthReport = HealthReport()


class ApiService(ServiceObject[ServiceSpec], frozen=True):
    """A service in the API's replies, as the command line decodes it."""

    @property
    def specs(self) -> tuple[ServiceSpec, ...]:
        """The present spec, and the previous one if there is one."""
        return (self.spec, self.previous_spec) if self.previous_spec else (self.spec,)

    @property
    def ports(self) -> tuple[PortConfig, ...]:
        """The allocated ports, or else the requested ones."""
        return self.endpoint.ports or self.spec.ports

    @property
    def wanted_tasks(self) -> int:
        """How many tasks must run, according to ``health``; for a job, how many must complete."""
        if self.spec.is_job:
            return self.completions(self.health.desired_tasks + self.health.completed_tasks)
        return self.health.desired_tasks

    def completions(self, default: int) -> int:
        """The number of tasks that a job must complete; ``default`` if its spec names none."""
        job = self.spec.mode.replicated_job
        return default if job is None or job.total_completions is None else job.total_completions


EditableService = Editable[ApiService]

SERVICES: Final = Kind("/services", ApiService)

#: The query for a service with what the nodes lack for its pending tasks.
WITH_SHORTAGES: Final = {"health": "why", "brief": "true"}
