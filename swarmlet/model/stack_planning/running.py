"""What runs and what is wanted, as the planner sees them."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.api.plan_routes import StepRequest
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.specs import PortConfig, ServiceSpec


class RunningService(NamedTuple):
    spec: ServiceSpec
    #: The ports and routes that it holds, which its spec does not always tell.
    ports: Sequence[PortConfig] = ()
    routes: Sequence[RouteRecord] = ()
    is_stopped: bool = False
    #: Its tasks have ended for good, and the plan does not run it again.
    has_exited: bool = False


class RunningStack(NamedTuple):
    """The services of a stack by name, and those outside it that have a port or a route."""

    services: Mapping[str, RunningService]
    neighbours: Sequence[RunningService] = ()

    @property
    def specs(self) -> dict[str, ServiceSpec]:
        return {name: service.spec for name, service in self.services.items()}

    def everybody(self) -> list[RunningService]:
        return [*self.services.values(), *self.neighbours]


class ServiceTarget(NamedTuple):
    """The spec that a service is to have, and its step, which waits only for ``depends_on``."""

    spec: ServiceSpec
    step: StepRequest


class WantedState(NamedTuple):
    """What a stack is to become. Services that it does not name are left alone."""

    targets: Sequence[ServiceTarget]
    #: The services that this version lacks, and whether they go.
    dropped: Collection[str] = ()
    prunes: bool = False
    #: They outlast the verdict, since a service that is created again may not find its data.
    prunes_after_success: bool = False
    #: It is a way out, which nobody can correct. So ``depends_on`` yields to ports and volumes.
    must_go_through: bool = False

    @property
    def specs(self) -> dict[str, ServiceSpec]:
        return {target.step.service: target.spec for target in self.targets}


class Claim(NamedTuple):
    """A service is to get a port, a route or a volume that another one has."""

    taker: str
    holder: str
    #: What is wrong if the holder keeps it, and the way out.
    conflict: str
    advice: str
    #: "" for a port or a route.
    volume: str = ""
    #: If not, the holder only should go first, and both may have it for a while.
    is_binding: bool = True
    #: No order can meet it, whatever the plan does with the holder.
    is_hopeless: bool = False
