"""Orders a stack's rollback: each service waits for running jobs and its ``depends_on``."""

from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError

from swarmlet.control import running_jobs
from swarmlet.control.stacks import conditions, rollback, verdict
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model.dependencies import (
    Dependency,
    DependencyCondition,
    dependencies_in,
    deployment_stages,
    reachable,
)
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stacks import Action, Deployment
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.stopping import held_for_job
from swarmlet.state.store import StoreView

_Needs = Mapping[str, Sequence[Dependency]]


class RollbackOrder:
    """Says what each remaining step of a rollback waits for, in one state of the cluster."""

    def __init__(self, view: StoreView, stack: str, version: Deployment) -> None:
        steps = self.steps = rollback.remaining_steps(view, stack, version)
        self._view = view
        self._changes = version.changes
        self._held = {service.spec.name for service in held_for_job(view, stack)}
        self._removed = {step.name for step in steps if step.action is Action.REMOVE}
        self._volume_holders = {
            step.name: [holder.name for holder in rollback.volume_holders(step, steps)]
            for step in steps
        }
        self._pending = self._held | {step.name for step in steps if step.action in rollback.WRITES}
        services = list(stack_services(view, stack))
        self._jobs = sorted(s.spec.name for s in services if conditions.is_at_work(view, s))
        self._migrations = conditions.running_migrations(view, stack)
        present = {service.spec.name: service.spec for service in services}
        replaced = {name: decode_spec(change.before) for name, change in self._changes.items()}
        self._undone_needs = _needs_of({**present, **replaced})
        restored_needs = _needs_of({**present, **rollback.planned_specs(steps)})
        # The earlier version may be from before the cluster knew depends_on.
        self._needs = _first_without_cycle({**self._undone_needs, **restored_needs}, restored_needs)

    def awaited_job(self, name: str) -> str:
        """The running job that a service's rollback must wait for; "" if there is none.

        Either the job needs the service as it is, or one that must make way for it, or the service
        depends on the job's completion.
        """
        changed = {name, *self._volume_holders.get(name, ())}
        needs = _all_needs(self._needs, name)
        follows = {n.service for n in needs if n.condition is DependencyCondition.COMPLETED}
        for job in self._jobs:
            is_needed = any(n.service in changed for n in _all_needs(self._undone_needs, job))
            is_held = name in self._held and job in self._migrations
            if is_needed or is_held or (job in follows and name not in self._removed):
                return job
        return ""

    def follows_another(self, name: str) -> bool:
        """Whether a service depends on another that has yet to be rolled back."""
        return any(need.service in self._pending for need in _all_needs(self._needs, name))

    def starting_dependencies(self, name: str) -> Iterator[Verdict]:
        """Yield the status of each rolled-back dependency of a service that is still starting."""
        view = self._view
        for need in _all_needs(self._needs, name):
            service = view.service_by_name(need.service)
            change = self._changes.get(need.service)
            if service is None or change is None or service.spec.is_job:
                continue
            if main_name(service.spec) == name:
                continue  # it may come up only beside the restored main task
            health = verdict.health_of(view, service)
            own = verdict.judge_service(view, service, change, health)
            met = conditions.judge_condition(view, need.condition, service, health, own)
            if met.progress in {Readiness.STARTING, Readiness.HINDERED}:
                yield met.of(need.service)

    def first_held_by_job(self) -> str:
        """The name of a service whose step waits for a job; "" if none does."""
        return min(filter(self.awaited_job, self._pending | self._removed), default="")

    def describe_wait(self) -> str:
        """One line on what the rollback's remaining steps wait for; "" if they wait for nothing."""
        if name := self.first_held_by_job():
            return f"{name} waits for {running_jobs.describe_wait(self.awaited_job(name))}"
        for name in sorted(self._pending):
            if awaited := next(self.starting_dependencies(name), None):
                return f"{name} waits for {awaited.service}"
        return ""


def _needs_of(specs: Mapping[str, ServiceSpec | None]) -> _Needs:
    needs = {name: dependencies_in(spec.labels) for name, spec in specs.items() if spec}
    return {name: own for name, own in needs.items() if own}


def _first_without_cycle(*choices: _Needs) -> _Needs:
    for needs in choices:
        try:
            deployment_stages([*needs], needs)
        except CycleError:
            continue
        return needs
    return {}


def _all_needs(needs: _Needs, name: str) -> list[Dependency]:
    """The direct and indirect dependencies of a service.

    An application often names only its migration, which a rollback does not run.
    """
    return reachable(needs.get(name, ()), lambda need: needs.get(need.service, ()))
