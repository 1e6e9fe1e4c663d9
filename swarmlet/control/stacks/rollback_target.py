"""Chooses the version to which a stack returns if nobody names one, from its stored standing."""

from collections.abc import Sequence

from swarmlet.control.stacks.rollback import plan
from swarmlet.errors import FailedPrecondition
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.stack_planning.history import make_a_difference
from swarmlet.model.stack_standing import StackStanding
from swarmlet.model.stacks import Deployment
from swarmlet.state.stacks.deployments import advised_command, last_announced, stack_services
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import StoreView


def default_target(view: StoreView, stack: str, *, with_data: bool = False) -> int:
    """The last proven version that differs from the present one. Raises FailedPrecondition.

    An unproven version counts only if it had finished its canary releases. Otherwise the rollback
    would promote one, or bring back only the other half of that version.
    """
    history = view.deployments.get(stack, ())
    if len(history) < 2:
        raise FailedPrecondition(
            f"stack {stack} has no earlier version",
            advice=f"to remove the stack: {advised_command(view, stack, 'rm')}",
        )
    standing = standing_of(view, stack)
    candidates = _candidates(history, standing)
    if with_data and history[-1].returns_to:
        # Who has returned the program in vain, or repeats the command, means the same version.
        # Any other would take more data back.
        candidates = [history[-1].returns_to]
    reason = f"stack {stack} has no earlier version that succeeded"
    for target in filter(None, candidates):
        if standing.is_proven(target):
            return target
        steps = plan(view, stack, history, target, automatic=False)
        if not (unfinished := [step.name for step in steps if step.was_in_release]):
            return target
        reason = f"in version {target} of {stack}, {unfinished[0]} had not finished its release"
    advice = f"choose a version with --to from {advised_command(view, stack, 'history')}"
    if waiting := sorted(s.spec.name for s in stack_services(view, stack) if s.release):
        advice = f"to end a release: swarmlet service rollback {waiting[0]}; or {advice}"
    raise FailedPrecondition(reason, advice=advice)


def _candidates(history: Sequence[Deployment], standing: StackStanding) -> list[int | None]:
    """The versions that a rollback without ``--to`` may return to, the best first.

    An entry is 0 or None if the history has no version of that kind.
    """
    last = history[-1]
    repeated = _target_of_repetition(history)
    proven = standing.last_proven
    since = (version for version in history if version.number > proven)
    # The cluster's rollback only ends a failed deployment. To go further would undo a good one.
    is_finished = standing.wanted_in(last.number) is None and last.author != THE_CLUSTER
    if proven and is_finished and not make_a_difference(since):
        # The stack has these settings, so they are what its user wants to be rid of.
        earlier = standing.proven_before(standing.proven[-1].first)
        return [repeated, earlier, standing.unjudged, standing.proven_before(last.number)]
    return [repeated, proven, standing.unjudged]


def automatic_target(view: StoreView, stack: str) -> int:
    """The version from before the newest deployment and any that it interrupted; 0 for none."""
    history = view.deployments[stack]
    return max(standing_of(view, stack).base, history[0].number) if len(history) > 1 else 0


def _target_of_repetition(history: Sequence[Deployment]) -> int | None:
    """Who repeats a rollback, or comes after the cluster's own, means the same version."""
    last = history[-1]
    rollback = last_announced(history)
    if rollback is None:
        return None
    if rollback is not last:
        return rollback.returns_to if _has_crossed(last, rollback) else None
    if last.author == THE_CLUSTER:
        # An automatic rollback may return to a version that never succeeded, without its bad
        # settings. A user's rollback to the same version would restore them.
        good = {each.number for each in history if each.state is DeploymentState.SUCCEEDED}
        return last.returns_to if last.returns_to in good else None
    return last.returns_to if last.state.is_open else None


def _has_crossed(change: Deployment, rollback: Deployment) -> bool:
    """Whether a manual change was made during a rollback that has not succeeded."""
    if rollback.state is DeploymentState.SUCCEEDED:
        return False
    return rollback.state.is_open or change.started_at <= rollback.ended_at
