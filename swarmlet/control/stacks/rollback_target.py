"""Chooses the version to which a stack returns if its user names none."""

from collections.abc import Container, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.releases import PROMOTE
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stack_plans import Goal, Plan, PlanKind, PlanState, StepAction
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.writers import SHARES
from swarmlet.state.plans import find_plan
from swarmlet.state.stacks.deployments import last_announced
from swarmlet.state.store import StoreView

_WORKED: Final = frozenset({DeploymentState.SUCCEEDED, DeploymentState.UNRECORDED})

#: A restart writes the first, and the first deployment after an upgrade the others.
_INCIDENTAL_LABELS: Final = frozenset({PROMOTE.name, DEPENDS_ON.name, SHARES.name})


def default_target(view: StoreView, stack: str) -> int:
    """The newest earlier version that worked, and was different. Raises FailedPrecondition."""
    history = history_as_reported(view, stack)
    if len(history) < 2:
        raise FailedPrecondition(
            f"stack {stack} has no earlier version",
            advice=f"to remove the stack: swarmlet stack rm {stack}",
        )
    *earlier, last = history
    if last.returns_to and (last.state.is_open or last.author == THE_CLUSTER):
        # Who repeats the command, or comes after the cluster, means the same deployment.
        if not _keeps_failed_version(last, _failed_versions(earlier)):
            return last.returns_to
    rollback = last_announced(history)
    if rollback and rollback.returns_to and _has_crossed(last, rollback):
        return rollback.returns_to  # the newest version that has succeeded may be the undone one
    candidates = _candidates(view, stack, earlier)
    if not candidates:
        raise FailedPrecondition(
            f"stack {stack} has no earlier version that succeeded",
            advice=f"choose one with --to from swarmlet stack history {stack}",
        )
    if _has_unwritten_changes(view, stack, last):
        return candidates[0]  # to go further would also undo the good version before it
    for number in candidates:
        # After a restart or a repeated job, one version back would leave the bad release in place.
        undone = [version for version in history if version.number > number]
        if _make_a_difference(view, stack, undone):
            return number
    return candidates[0]


def _candidates(view: StoreView, stack: str, earlier: Sequence[Deployment]) -> list[int]:
    """The versions to roll back to: successful ones, newest first, then those of unknown result."""
    unfit = halfway_versions(view, stack) | _failed_versions(earlier)
    worked = []
    unjudged = []
    for version in reversed(earlier):
        if version.number in unfit:
            continue
        if version.state in _WORKED:
            worked.append(version.number)
        elif version.state is DeploymentState.SUPERSEDED:
            # What was cut short is a mix of two versions, which nobody has asked for.
            may_be_cut_short = version.is_rollback or _has_unwritten_changes(view, stack, version)
            if not may_be_cut_short:
                unjudged.append(version.number)
    return worked + unjudged


def _failed_versions(history: Sequence[Deployment]) -> set[int]:
    """The failed versions, and the automatic rollbacks that left a failed version in place."""
    failed: set[int] = set()
    for version in history:
        if version.state is DeploymentState.FAILED or _keeps_failed_version(version, failed):
            failed.add(version.number)
    return failed


def _keeps_failed_version(version: Deployment, failed: Container[int]) -> bool:
    """Whether a version is an automatic rollback that changed nothing, after a failed version.

    If a failed deployment is repeated with ``--atomic`` and fails again, its rollback has nothing
    to undo. The history then records a success, although the failed version still runs.
    """
    is_idle = version.author == THE_CLUSTER and not _changed_programs(version)
    return is_idle and version.returns_to in failed


def _has_crossed(change: Deployment, rollback: Deployment) -> bool:
    """Whether a manual change was made during a rollback that has not succeeded."""
    if not change.inferred or rollback.state is DeploymentState.SUCCEEDED:
        return False
    return rollback.state.is_open or change.started_at <= rollback.ended_at


def last_good_before(view: StoreView, stack: str, number: int) -> int | None:
    """The newest version before this one that has worked, if the history has any."""
    history = history_as_reported(view, stack)
    worked = {d.number for d in history if d.state in _WORKED}
    whole = worked - halfway_versions(view, stack) - _failed_versions(history)
    return max((each for each in whole if each < number), default=None)


def halfway_versions(view: StoreView, stack: str) -> set[int]:
    """The versions that are a mix of two releases, which a later deployment was to complete.

    A ``compose run`` or an ``up`` of one service succeeds also after a failed deployment.
    """
    history = view.deployments.get(stack, ())
    return {*_with_steps_left(view, stack, history), *_with_failed_update(history)}


def _with_steps_left(view: StoreView, stack: str, history: Sequence[Deployment]) -> Iterator[int]:
    """The versions at which an unfinished deployment had left some service on its old spec."""
    # The services that are behind: at this point of the history, and after each version so far.
    behind: set[str] = set()
    behind_at: dict[int, set[str]] = {}
    for version in history:
        plan = find_plan(view, stack, version.id)
        unwritten = _updates_left(plan)
        if behind:
            deployed = plan.deployed() if plan else {*version.services, *released_in(version)}
            # A version is a mix only once a deployment turns to a service that was behind in it.
            # Otherwise a service that the files have dropped would spoil all later versions.
            tried = deployed | unwritten
            yield from (number for number, names in behind_at.items() if names & tried)
            behind -= deployed
        if version.is_rollback:
            behind.clear()  # nobody wants the unfinished release any more
        # A deployment that has only run its jobs has left all programs on one release.
        if unwritten and _changed_programs(version):
            behind |= unwritten
        behind_at[version.number] = behind.copy()


def _updates_left(plan: Plan | None) -> set[str]:
    """The existing services that a deployment's plan was to update, and has not."""
    if plan is None or plan.kind is not PlanKind.DEPLOYMENT:
        return set()
    return {step.service for step in plan.pending() if step.writes and step.service_id}


def _with_failed_update(history: Sequence[Deployment]) -> Iterator[int]:
    """The versions at which a release had reached some services, and failed in another.

    A rollback to one would pass over that service's failed spec, and leave the others as they are.
    """
    failed_at: dict[str, int] = {}
    for version in history:
        has_failed = version.state is DeploymentState.FAILED
        programs = _changed_programs(version) if has_failed else set[str]()
        for name, change in version.changes.items():
            since = failed_at.pop(name, None)
            if since is not None and change.was_updating:
                yield from range(since, version.number)
                if has_failed:
                    failed_at[name] = since
            elif programs - {name}:
                failed_at[name] = version.number


def _changed_programs(version: Deployment) -> set[str]:
    """The services that a version has changed, except jobs, whose effects cannot be undone."""
    specs = {name: decode_spec(change.after) for name, change in version.changes.items()}
    return {name for name, spec in specs.items() if spec is None or not spec.is_job}


def released_in(version: Deployment) -> Iterator[str]:
    """The services that a version has changed, except by manual edits that kept the image.

    A deployment by Docker's client differs from that in that it drops the label of ``depends_on``.
    """
    for name, change in version.changes.items():
        before = decode_spec(change.before)
        after = decode_spec(change.after)
        is_adjusted = (
            before is not None
            and after is not None
            and DEPENDS_ON.name in after.labels
            and before.task_template.container.image == after.task_template.container.image
        )
        if not is_adjusted:
            yield name


def history_as_reported(view: StoreView, stack: str) -> list[Deployment]:
    """A stack's history, where a superseded version counts as successful if its plan was."""
    plans = (plan for plan in view.plans.get(stack, ()) if not plan.is_unproven)
    started = {p.id for p in plans if p.state is PlanState.SUCCEEDED and p.goal is Goal.STARTED}
    return [
        replace(deployment, state=DeploymentState.SUCCEEDED)
        if deployment.state is DeploymentState.SUPERSEDED and deployment.id in started
        else deployment
        for deployment in view.deployments.get(stack, ())
    ]


def _has_unwritten_changes(view: StoreView, stack: str, deployment: Deployment) -> bool:
    """Whether a deployment may have been meant to change more than its history shows."""
    plan = find_plan(view, stack, deployment.id)
    if plan is None:
        return deployment.state in {DeploymentState.APPLYING, DeploymentState.FAILED}
    return plan.kind is PlanKind.DEPLOYMENT and any(step.writes for step in plan.pending())


def _make_a_difference(view: StoreView, stack: str, deployments: Sequence[Deployment]) -> bool:
    """Whether these deployments together have done more than start services and run jobs."""
    before: dict[str, bytes] = {}
    after: dict[str, bytes] = {}
    for deployment in deployments:
        plan = find_plan(view, stack, deployment.id)
        steps = plan.steps if plan else ()
        for_one_offs = {step.service for step in steps if step.action is StepAction.IDLE}
        for name in deployment.changes.keys() - for_one_offs:
            before.setdefault(name, deployment.changes[name].before)
            after[name] = deployment.changes[name].after
    return any(_settings(before[name]) != _settings(after[name]) for name in before)


def _settings(encoded: bytes) -> ServiceSpec | None:
    spec = decode_spec(encoded)
    if spec is None:
        return None
    labels = {key: value for key, value in spec.labels.items() if key not in _INCIDENTAL_LABELS}
    return replace(spec, labels=labels, task_template=replace(spec.task_template, force_update=0))
