"""Finds what an interrupted operation on a stack has left undone.

That is reported until the rest is done, or the part that was done is rolled back.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from swarmlet.control.stacks import cleanup, rollback, verdict
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.paths import name_first
from swarmlet.model.specs import decode_spec
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepEffect
from swarmlet.model.stack_standing import UnfinishedPlan, WantedVersion
from swarmlet.model.stacks import Deployment
from swarmlet.state.plans import running_plan
from swarmlet.state.stacks.deployments import (
    advised_command,
    changed_since,
    is_same_version,
    stack_services,
)
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView


class Remainder(NamedTuple):
    """The services that an interrupted operation has handled, and those that it has not."""

    id: str
    verb: str
    done: list[str]
    left: list[str]
    advice: str
    #: The record does not show whether the others were to change.
    is_uncertain: bool = False

    @property
    def summary(self) -> str:
        rest = "and may not have reached" if self.is_uncertain else "but not"
        return f"it has {self.verb} {name_first(self.done)}, {rest} {name_first(self.left)}"


def find_remainder(view: StoreView, stack: str) -> Remainder | None:
    return next((each for each in _candidates(view, stack) if each.done and each.left), None)


def undoing_of(history: Sequence[Deployment], version: Deployment) -> Deployment | None:
    """The rollback by which the cluster takes back a failed atomic deployment."""
    following = (each for each in history if each.number == version.number + 1)
    return next((each for each in following if each.author == THE_CLUSTER), None)


def _candidates(view: StoreView, stack: str) -> Iterator[Remainder]:
    yield from _of_wanted_versions(view, stack)
    plans = view.plans.get(stack, ())
    if failed := {plan.id: plan for plan in plans if plan.failure}:
        for unfinished in reversed(standing_of(view, stack).unfinished):
            if unfinished.id in failed:
                yield _of_lifecycle(view, failed[unfinished.id], unfinished)
    if plans and plans[-1].failure:
        yield from _of_cleanup(view, stack, plans[-1])


# --- deployments and rollbacks --------------------------------------------------------------------


def _of_wanted_versions(view: StoreView, stack: str) -> Iterator[Remainder]:
    history = view.deployments.get(stack, ())
    cut_short = {DeploymentState.FAILED, DeploymentState.SUPERSEDED}
    versions = {version.number: version for version in history if version.state in cut_short}
    if not versions:
        return
    standing = standing_of(view, stack)
    last = history[-1]
    for wanted in reversed(standing.wanted):
        version = versions.get(wanted.number)
        if version is None or _is_being_taken_back(version, last):
            continue
        if version.is_rollback:
            yield _of_rollback(view, stack, version, wanted)
        elif _has_broken_off(view, stack, version, wanted):
            yield _of_deployment(
                view, stack, version, wanted, standing.proven_before(wanted.number)
            )


def _is_being_taken_back(version: Deployment, last: Deployment) -> bool:
    if last.returns_to is None:
        return last.needs_rollback and last is version
    return last.state.is_open and last.returns_to < version.number


def _has_broken_off(
    view: StoreView, stack: str, version: Deployment, wanted: WantedVersion
) -> bool:
    if wanted.is_uncertain:
        # Had a service failed, that service's problem would tell, and this would be a second one.
        return not verdict.failed_service(version)
    plan = running_plan(view, stack)
    return plan is None or plan.id != version.id


def _of_deployment(
    view: StoreView, stack: str, version: Deployment, wanted: WantedVersion, proven: int
) -> Remainder:
    """The services that an interrupted deployment has changed, and those still unchanged."""
    written = (name for name in version.changes if name not in wanted.left)
    done = [name for name in written if _is_changed(view, version, name)]
    is_redeployed = set(wanted.redeployed).issuperset(done)
    left = []
    for name, action in wanted.left.items():
        exists = view.service_by_name(name) is not None
        is_missed = exists or action is Action.CREATE
        # The files of a later deployment may have dropped a new service, or it may not prune.
        is_given_up = is_redeployed and (action is Action.REMOVE or not exists)
        if is_missed and not is_given_up:
            left.append(name)
    advice = "deploy it again"
    if proven:
        # Without --to, a rollback after further changes would return to the mix.
        undo = advised_command(view, stack, f"rollback --to {proven}")
        advice += f"; or, if the earlier version suits its data: {undo}"
    return Remainder(version.id, "changed", done, left, advice, wanted.is_uncertain)


def _is_changed(view: StoreView, version: Deployment, name: str) -> bool:
    """Whether a service still differs from what it was before a deployment."""
    change = version.changes[name]
    service = view.service_by_name(name)
    if service is None:
        return bool(change.before) and not change.after
    before = decode_spec(change.before)
    return before is None or not is_same_version(before, service.spec)


def _of_rollback(
    view: StoreView, stack: str, version: Deployment, wanted: WantedVersion
) -> Remainder:
    """The services that an interrupted rollback has restored, and those that it has not."""
    changed = changed_since(view, stack, version)
    done = [name for name in version.changes if name not in changed]
    steps = rollback.untaken_steps(view, stack, version) if done else []
    left = [s.name for s in steps if s.action in rollback.WRITES and s.name in wanted.left]
    advice = "deploy the version that you want"
    if version.returns_to:
        again = advised_command(view, stack, f"rollback --to {version.returns_to}")
        advice += f"; or try again: {again}"
    ident = version.id
    if version.author == THE_CLUSTER:  # it is listed as a part of the deployment that has failed
        failed = (each for each in view.deployments[stack] if each.number == version.number - 1)
        ident = next(failed, version).id
    return Remainder(ident, "taken back", done, left, advice)


# --- starts, stops and removals -------------------------------------------------------------------


def _of_lifecycle(view: StoreView, plan: Plan, unfinished: UnfinishedPlan) -> Remainder:
    """The services that a failed start, stop or removal has handled, and those it has not."""
    taken = [step for step in plan.steps if step.service in unfinished.reached]
    left = (step for step in plan.steps if step.service in unfinished.left)
    # Nothing is left to do for a service that is gone.
    pending = [step for step in left if view.service(step.service_id)]
    if plan.kind is PlanKind.START:
        return _of_start(view, plan, taken, pending)
    if plan.kind is PlanKind.STOP:
        return _of_stop(view, plan, taken, pending)
    return _of_removal(view, plan, pending)


def _of_start(
    view: StoreView, plan: Plan, taken: list[PlanStep], pending: list[PlanStep]
) -> Remainder:
    # The advice must not stop a service that ran before the plan.
    started = (step for step in taken if step.starts)
    done = [step.service for step in started if step.service_id not in view.stopped]
    left = [step.service for step in pending if _is_still_stopped(view, plan, step)]
    advice = f"swarmlet start {' '.join(left)}; or: swarmlet stop {' '.join(done)}"
    return Remainder(plan.id, "started", done, left, advice)


def _of_stop(
    view: StoreView, plan: Plan, taken: list[PlanStep], pending: list[PlanStep]
) -> Remainder:
    done = [step.service for step in taken if _is_still_stopped(view, plan, step)]
    services = filter(None, (view.service(step.service_id) for step in pending))
    left = [service.spec.name for service in services if not is_stopped(view, service)]
    advice = f"swarmlet stop {' '.join(left)}; or: swarmlet start {' '.join(done)}"
    return Remainder(plan.id, "stopped", done, left, advice)


def _is_still_stopped(view: StoreView, plan: Plan, step: PlanStep) -> bool:
    """Whether a step's service has been stopped without a break since the plan ended."""
    # A later stop is somebody's wish, and must not bring this plan's problem back.
    return step.service_id in view.stopped and view.stopped[step.service_id] <= plan.ended_at


def _of_removal(view: StoreView, plan: Plan, pending: list[PlanStep]) -> Remainder:
    removed = (each.service for each in plan.taken if each.effect is StepEffect.REMOVED)
    # By name, since a service that is deployed again has another ID.
    done = [name for name in removed if view.service_by_name(name) is None]
    left = [step.service for step in pending]
    return Remainder(plan.id, "removed", done, left, "repeat the removal, or deploy it again")


def _of_cleanup(view: StoreView, stack: str, plan: Plan) -> Iterator[Remainder]:
    """Yield what a stack's removal has left after removing its services.

    Of the volumes, only the managed ones are known.
    """
    wanted = plan.cleanup
    if wanted is None or not wanted.is_whole or any(stack_services(view, stack)):
        return
    volumes = sorted({*wanted.volumes, *plan.begun_volumes})
    # A network that another stack has joined is meant to stay.
    networks = (n for n in cleanup.networks_of(view, stack) if not any(view.services_in(n.id)))
    left = [
        *(f"volume {name}" for name in volumes if view.volumes.get(name)),
        *(f"network {network.spec.name}" for network in networks),
        *(file.spec.name for file in cleanup.files_of(view, stack, wanted)),
    ]
    yield Remainder(plan.id, "removed", ["the services"], left, "repeat the removal")
