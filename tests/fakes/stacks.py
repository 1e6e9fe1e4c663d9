"""A world whose leader also supervises the deployments of the stack ``shop``."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace
from swarmlet.control.decision import Decision
from swarmlet.control.outcomes.recorder import OutcomeRecorder
from swarmlet.control.stacks import rollback
from swarmlet.control.stacks.plan_supervisor import PlanSupervisor
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.control.stacks.supervisor import DeploymentSupervisor, begin_rollback
from swarmlet.control.updater import status_of_new_sidecar, with_new_spec
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Author, Service, TaskState
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import (
    BeginDeployment,
    DeleteService,
    Outcome,
    PutService,
    SetDeploymentState,
)

from tests.fakes.world import World, a_job, a_node, a_service

ANN = Author(user="ann", node_id="n1", process=1)


def member(name: str, image: str = "app:1", *, job: bool = False, **how: Any) -> Service:
    """A service of the stack. Tasks of the image ``bad`` fail, those of ``done…`` complete."""
    labels = {STACK_LABEL: "shop"} | how.pop("labels", {})
    if job:
        service = a_job(name, total=1, at_a_time=1, image=image, labels=labels, **how)
    else:
        service = a_service(name, image=image, labels=labels, **({"replicas": 2} | how))
    return replace(service, spec=replace(service.spec, name=name))


class StackWorld(World):
    def __init__(self) -> None:
        super().__init__()
        self.nodes(a_node("n1"))
        self.fates = {"bad": TaskState.FAILED, "worse": TaskState.FAILED}
        self.fates |= {"done:1": TaskState.COMPLETE, "done:2": TaskState.COMPLETE}
        self.elect()

    def elect(self) -> None:
        """Simulate a new leader, which has only the store."""
        self.supervisor = DeploymentSupervisor(self.new_id)
        self.plan_supervisor = PlanSupervisor(self.new_id, {})

    def record_outcomes(self) -> Decision:
        services = [service.id for service in self.store.services()]
        return OutcomeRecorder(10_000).decide(self.store, services, self.now, self.steady_since)

    def deciders(self) -> tuple[Callable[[], Decision], ...]:
        return (self.record_outcomes, *super().deciders())

    @property
    def history(self) -> tuple[Deployment, ...]:
        return self.store.deployments.get("shop", ())

    def states(self) -> list[str]:
        return [deployment.state.value for deployment in self.history]

    def named(self, name: str) -> Service:
        service = self.store.service_by_name(name)
        assert service is not None
        return service

    def images(self) -> dict[str, str]:
        return {s.spec.name: s.spec.task_template.container.image for s in self.store.services()}

    def running_images(self, name: str) -> list[str]:
        return sorted(task.spec.container.image for task in self.running(self.named(name).id))

    def begin(self, *names: str, atomic: bool = False, timeout: int = 600) -> str:
        deployment = Deployment(
            id=self.new_id(), author=ANN, atomic=atomic, services=names, timeout=timeout * SECOND
        )
        self.ok(BeginDeployment(stack="shop", deployment=deployment))
        return deployment.id

    def write(self, service: Service, deployment: str = "", author: Author = ANN) -> Outcome:
        """Create or update a service as the API does."""
        old = self.store.service_by_name(service.spec.name)
        new = replace(service, update_status=status_of_new_sidecar(self.store, service, self.now))
        if old:
            new = with_new_spec(old, service.spec, self.store, self.now)
        expect = old.version if old else 0
        command = PutService(service=new, expect=expect, author=author, deployment=deployment)
        return self.do(command)[0]

    def remove(self, name: str, deployment: str = "") -> None:
        self.ok(DeleteService(id=self.named(name).id, author=ANN, deployment=deployment))

    def tell(self, ident: str, state: DeploymentState) -> Outcome:
        return self.do(SetDeploymentState(stack="shop", id=ident, state=state))[0]

    def send(self, *services: Service, prune: tuple[str, ...] = (), **how: Any) -> str:
        """Send a deployment as ``stack deploy --detach`` does."""
        ident = self.begin(*(service.spec.name for service in services), **how)
        for service in services:
            old = self.store.service_by_name(service.spec.name)
            if old is None or old.spec != service.spec or old.spec.is_job:
                assert self.write(service, ident) is None
        for name in prune:
            self.remove(name, ident)
        assert self.tell(ident, DeploymentState.CONVERGING) is None
        return ident

    def deploy(self, *services: Service, **how: Any) -> None:
        self.send(*services, **how)
        self.conclude()

    def start_rollback(self, target: int | None = None) -> None:
        """Request a rollback as the API does."""
        target = target or default_target(self.store, "shop")
        steps = rollback.plan(self.store, "shop", self.history, target, automatic=False)
        self.ok(
            begin_rollback("shop", self.history, target, steps, ident=self.new_id(), author=ANN)
        )

    def roll_back_stack(self, target: int | None = None) -> None:
        self.start_rollback(target)
        self.conclude()

    def tick(self, seconds: int = 1) -> None:
        for _ in range(seconds):
            self.settle()
            self.obey()
            self.ok(*self.supervisor.decide(self.store, {"shop"}, self.now).commands)
            self.ok(
                *self.plan_supervisor.decide(
                    self.store, {"shop", *self.store.plans}, self.now
                ).commands
            )
            self.pass_time(1)

    def conclude(self) -> None:
        """Let time pass until the leader has nothing left to do for the stack."""
        for _ in range(1000):
            if not (self.history[-1].state.is_open or self.history[-1].needs_rollback):
                return
            self.tick()
        raise AssertionError("the deployment never ends")
