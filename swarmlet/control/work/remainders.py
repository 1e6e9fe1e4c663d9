"""Finds what an interrupted operation on a stack has left undone.

That is reported until the rest is done, or the part that was done is rolled back.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from swarmlet.control.stacks import cleanup, rollback, verdict
from swarmlet.control.stacks.rollback_target import last_good_before, released_in
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.paths import name_first
from swarmlet.model.specs import decode_spec
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepAction, StepEffect
from swarmlet.model.stacks import Deployment
from swarmlet.state.plans import KEPT
from swarmlet.state.stacks.deployments import (
    changed_since,
    is_same_version,
    last_announced,
    stack_services,
)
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
    plans = view.plans.get(stack, ())
    history = view.deployments.get(stack, ())
    by_id = {plan.id: plan for plan in plans}
    for version in reversed(history):
        if version.state not in {DeploymentState.FAILED, DeploymentState.SUPERSEDED}:
            continue
        if len(plans) >= KEPT and version.started_at < min(plan.began_at for plan in plans):
            break  # the plan that has mended it may be forgotten
        if version.is_rollback:
            yield from _of_rollback(view, stack, version)
        elif not _is_taken_back(history, version):
            yield from _of_deployment(view, stack, version, by_id.get(version.id))
    for plan in reversed(plans):
        # After half a restart, all services run as they should.
        if plan.failure and plan.kind in {PlanKind.START, PlanKind.STOP, PlanKind.REMOVAL}:
            yield _of_lifecycle(view, stack, plan)
    if plans and plans[-1].failure:
        yield from _of_cleanup(view, stack, plans[-1])


# --- deployments and rollbacks --------------------------------------------------------------------


def _is_taken_back(history: Sequence[Deployment], version: Deployment) -> bool:
    """Whether a rollback has undone a version, or is about to.

    What that rollback leaves undone is reported for the rollback itself.
    """
    if version.needs_rollback and version.id == history[-1].id:
        return True
    return any(
        later.changes or later.state != DeploymentState.FAILED
        for later in history
        if later.returns_to is not None and later.returns_to < version.number < later.number
    )


def _of_deployment(
    view: StoreView, stack: str, version: Deployment, plan: Plan | None
) -> Iterator[Remainder]:
    """Yield the services that an interrupted deployment changed, and those still unchanged."""
    untaken = _untaken_steps(version, plan)
    if not untaken:
        return
    reached, completed = _deployed_since(view, stack, version)
    # A version also records what others have written to the services of its remaining steps.
    # That may mend a step, but must not pass for this deployment's own work.
    reached.update(released_in(version))
    unmended = [step for step in untaken if step.service not in reached]
    if not unmended:
        return
    unwritten = {step.service for step in untaken}
    written = (name for name in version.changes if name not in unwritten)
    done = [name for name in written if _is_changed(view, version, name)]
    is_redeployed = completed.issuperset(done)
    missed = (step for step in unmended if _is_missed(view, step, is_redeployed=is_redeployed))
    left = [step.service for step in missed]
    advice = "deploy it again"
    if target := last_good_before(view, stack, version.number):
        # Without --to, a rollback after further changes would return to the mix.
        undo = f"swarmlet stack rollback --to {target} {stack}"
        advice += f"; or, if the earlier version suits its data: {undo}"
    yield Remainder(version.id, "changed", done, left, advice, is_uncertain=plan is None)


def _untaken_steps(version: Deployment, plan: Plan | None) -> list[PlanStep]:
    """The changes that a failed deployment has not made. Without its plan, they are a guess."""
    if plan is not None:
        if not plan.failure:
            return []
        return [step for step in plan.pending() if step.changes_service]
    # Had a service failed, that service's problem would tell, and this would be a second one.
    has_client_left = version.state is DeploymentState.FAILED and not verdict.failed_service(
        version
    )
    if not has_client_left:
        return []
    return [PlanStep(service=name) for name in version.services if name not in version.changes]


def _deployed_since(view: StoreView, stack: str, version: Deployment) -> tuple[set[str], set[str]]:
    """Two sets of services: those that later deployments reached, and those they completed."""
    reached: set[str] = set()
    completed: set[str] = set()
    plans = {plan.id: plan for plan in view.plans.get(stack, ())}
    for plan in plans.values():
        is_later = plan.id != version.id and plan.began_at >= version.started_at
        if is_later and plan.kind is PlanKind.DEPLOYMENT:
            reached |= plan.deployed()
            if not any(plan.pending()):
                completed |= plan.deployed()
    for later in view.deployments[stack]:
        if later.number <= version.number or later.is_rollback:
            continue
        if later.id in plans:
            continue  # counted above; only its plan knows which services kept their settings
        if later.inferred:
            # A variable that was set by hand must not pass for the missing release.
            reached.update(released_in(later))
        else:
            reached.update(later.changes)
        if later.state is DeploymentState.SUCCEEDED:
            completed.update(later.services)
    return reached | completed, completed


def _is_changed(view: StoreView, version: Deployment, name: str) -> bool:
    """Whether a service still differs from what it was before a deployment."""
    change = version.changes[name]
    service = view.service_by_name(name)
    if service is None:
        return bool(change.before) and not change.after
    before = decode_spec(change.before)
    return before is None or not is_same_version(before, service.spec)


def _is_missed(view: StoreView, step: PlanStep, *, is_redeployed: bool) -> bool:
    exists = view.service_by_name(step.service) is not None
    if step.service_id and not exists:
        return False
    if exists and step.action is not StepAction.REMOVE:
        return True
    # The files of a later deployment may have dropped a new service, or it may not prune.
    return not is_redeployed


def _of_rollback(view: StoreView, stack: str, version: Deployment) -> Iterator[Remainder]:
    """Yield the services that an interrupted rollback restored, and those that it did not."""
    history = view.deployments[stack]
    earlier = [each for each in history if each.number < version.number]
    target = version.returns_to
    if target is None or not earlier:
        return
    if version != last_announced(history):
        return  # to try again would undo a later deployment or rollback
    changed = changed_since(view, stack, version)
    done = [name for name in version.changes if name not in changed]
    if not done:
        return
    steps = rollback.untaken_steps(view, stack, version)
    reached, completed = _deployed_since(view, stack, version)
    # A service whose variable or port somebody has set still runs the program that was undone.
    mended = completed | (reached - changed) | set(_with_other_image(history, version))
    writes = (step.name for step in steps if step.action in rollback.WRITES)
    left = [name for name in writes if name not in mended]
    advice = "deploy the version that you want"
    if target:
        advice += f"; or try again: swarmlet stack rollback --to {target} {stack}"
    # The cluster's own rollback is listed as a part of the deployment that has failed.
    is_automatic = version.author == THE_CLUSTER
    ident = earlier[-1].id if is_automatic else version.id
    yield Remainder(ident, "taken back", done, left, advice)


def _with_other_image(history: Sequence[Deployment], since: Deployment) -> Iterator[str]:
    """The services that later versions have created, removed or given another image."""
    for later in (each for each in history if each.number > since.number):
        for name, change in later.changes.items():
            specs = map(decode_spec, (change.before, change.after))
            before, after = (spec.task_template.container.image if spec else "" for spec in specs)
            if before != after:
                yield name


# --- starts, stops and removals -------------------------------------------------------------------


def _of_lifecycle(view: StoreView, stack: str, plan: Plan) -> Remainder:
    """The services that a failed start, stop or removal has handled, and those it has not."""
    decided_later = _decided_later(view, stack, plan)
    reached = plan.reached()
    taken: list[PlanStep] = []
    pending: list[PlanStep] = []
    for step in plan.steps:
        if step.service in decided_later:
            continue  # the advice would undo what somebody has asked for since
        if step.service in reached:
            taken.append(step)
        elif view.service(step.service_id):  # nothing is left to do for a service that is gone
            pending.append(step)
    if plan.kind is PlanKind.START:
        return _of_start(view, plan, taken, pending)
    if plan.kind is PlanKind.STOP:
        return _of_stop(view, plan, taken, pending)
    return _of_removal(view, plan, pending)


def _decided_later(view: StoreView, stack: str, plan: Plan) -> set[str]:
    """The services that a later plan has deployed, started, stopped or removed."""
    names: set[str] = set()
    for other in view.plans[stack]:
        if other.began_index > plan.began_index and other.kind is not PlanKind.RESTART:
            names |= other.reached()
    return names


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
