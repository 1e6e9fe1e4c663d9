"""Lists the operations on a stack: plans, rollbacks, and deployments by other clients."""

from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from swarmlet.control.stacks import turns, verdict
from swarmlet.control.stacks.executor import StepExecutor
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.control.stacks.rollback_plan import RunningRollback
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.control.work.remainders import Remainder, find_remainder, undoing_of
from swarmlet.model.api import plan_routes
from swarmlet.model.api.work import Cancellation, Work, WorkState, WorkSubject, work_id
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import THE_CLUSTER
from swarmlet.model.stack_planning.history import make_a_difference
from swarmlet.model.stack_plans import FailureCause, Goal, Plan, PlanKind, PlanState
from swarmlet.model.stacks import DEFAULT_TIMEOUT, Deployment
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.stacks.deployments import advised_command, is_removed
from swarmlet.state.store import StoreView

#: Work is overdue after this many times its timeout, or the default timeout if that is longer.
OVERDUE_FACTOR: Final = 3
#: A rollback that waits for a job is overdue sooner: the bad version serves meanwhile, or none.
OVERDUE_BEHIND_JOB: Final = 60 * SECOND

_MONITORING: Final = "checking that the tasks keep running"


def stack_work(view: StoreView, stack: str, now: Instant, *, since: int) -> Iterator[Work]:
    """Yield a stack's operations that are unfinished, or that ended after ``since``."""
    history = () if is_removed(view, stack) else view.deployments.get(stack, ())
    # The cluster's own rollback is the end of a failed deployment, and must not pass for a success.
    versions = {each.id: each for each in history if each.id and each.author != THE_CLUSTER}
    ended_plans: dict[str, Plan] = {}
    for plan in view.plans.get(stack, ()):
        if plan.is_open:
            versions.pop(plan.id, None)  # or one deployment would be listed twice
            yield _open_plan(view, stack, plan, now)
        else:
            ended_plans[plan.id] = plan

    remainder = find_remainder(view, stack)
    # However old these are, they must not drop off the list while they go on or need mending.
    always_listed = _may_go_on(history)
    if remainder:
        always_listed.add(remainder.id)
    for ident, record in (versions | ended_plans).items():
        if record.ended_at < since and ident not in always_listed:
            continue
        work = _outline(stack, record)
        ended_plan = ended_plans.get(ident)
        version = versions.get(ident)
        if ended_plan and _has_last_word(ended_plan, version):
            work = _with_plan_end(view, work, ended_plan)
        elif ended_plan and version and (repetition := _repetition_of(history, version)):
            work = _with_version(view, work, repetition)
        elif version:
            was_cut_short = version.state is DeploymentState.FAILED and _was_overtaken(ended_plan)
            work = _with_version(view, replace(work, was_overtaken=was_cut_short), version)
        if remainder and remainder.id == ident:
            work = _with_remainder(work, remainder)
        yield work


def _may_go_on(history: Sequence[Deployment]) -> set[str]:
    """The IDs of a stack's deployments and rollbacks that may still be in progress."""
    # Two, since a failed atomic deployment lasts until the version after it has taken it back.
    versions = list(history[-2:])
    # Changes by hand may follow a rollback that goes on.
    announced = [each for each in history if not each.inferred]
    if announced and announced[-1].state.is_open:
        versions += announced[-2:]
    return {version.id for version in versions}


def _has_last_word(plan: Plan, version: Deployment | None) -> bool:
    """Whether to list the result of a plan, and not that of its version in the history.

    A superseded version has no result. Its plan has one if it failed, or saw all services serve.
    """
    if version is None:
        return True
    has_seen_them_serve = plan.goal is not Goal.WRITTEN and not plan.unsettled
    is_conclusive = plan.failure is not None or has_seen_them_serve
    return is_conclusive and version.state is DeploymentState.SUPERSEDED


def _repetition_of(history: Sequence[Deployment], version: Deployment) -> Deployment | None:
    """The version that has superseded this one without a change, and tries its services on.

    Otherwise a watchdog's ``up`` would turn a colleague's slow deployment into a failure.
    """
    if version.state is not DeploymentState.SUPERSEDED:
        return None
    passed: list[Deployment] = []
    for later in (each for each in history if each.number > version.number):
        passed.append(later)
        if later.state is not DeploymentState.SUPERSEDED:
            has_all = set(version.services) <= set(later.services)
            is_same = has_all and not make_a_difference(passed)
            return later if is_same and later.state is not DeploymentState.FAILED else None
    return None


def _was_overtaken(plan: Plan | None) -> bool:
    causes = {FailureCause.CANCELLED, FailureCause.OVERTAKEN}
    return plan is not None and plan.failure is not None and plan.failure.cause in causes


def _outline(stack: str, record: Plan | Deployment) -> Work:
    return Work(
        id=work_id(WorkSubject.STACK, stack, record.id),
        kind=str(record.kind),
        subject=WorkSubject.STACK,
        name=stack,
        author="the cluster" if record.author == THE_CLUSTER else record.author.name,
        began_at=record.began_at,
        ended_at=record.ended_at,
    )


def _overdue_at(began_at: Instant, timeout: int) -> Instant:
    return Instant(began_at + OVERDUE_FACTOR * max(timeout, DEFAULT_TIMEOUT))


def _with_remainder(work: Work, remainder: Remainder) -> Work:
    details = "; ".join(filter(None, (remainder.summary, work.details)))
    return replace(work, state=WorkState.HALFWAY, details=details, advice=remainder.advice)


# --- plans ----------------------------------------------------------------------------------------


def _open_plan(view: StoreView, stack: str, plan: Plan, now: Instant) -> Work:
    work = _outline(stack, plan)
    path = plan_routes.CANCEL.path.format(name=quote(stack, safe=""), id=plan.id)
    if plan.state is PlanState.WAITING:
        details = "its turn has come"
        if ahead := turns.ahead_of(view, stack, plan.id):
            first = _outline(stack, ahead[0])
            details = f"behind the {first.kind} by {first.author}"
        cancellation = Cancellation(path, "it has changed nothing")
        return replace(work, state=WorkState.WAITING, details=details, cancellation=cancellation)

    judge = PlanJudge(view, stack, plan, now)
    taken = [judge.of_step(name).of(name) for name in judge.steps if name not in judge.pending]
    awaited = [each for each in taken if each.progress is not Readiness.RUNNING]
    parts = [f"{len(taken)} of {len(judge.steps)} services"] if judge.pending else []
    if jobs := turns.awaited_jobs(view, stack, plan):
        parts.append(f"waiting for the end of {jobs[0]}")
    elif awaited:
        parts.append(max(awaited, key=lambda each: each.progress).plain_reason)
    elif not judge.pending:
        parts.append("removing what is left" if plan.kind is PlanKind.REMOVAL else _MONITORING)

    effect = "what it has changed stays, and a running job is not cut short"
    if judge.is_atomic:
        effect = "the cluster takes back what it has changed"
    work = replace(
        work,
        details="; ".join(parts),
        cancellation=Cancellation(path, effect),
        crashing=verdict.crashing(view, (service.spec.name for service in judge.services())),
    )
    # A version fails even by what its command has not waited for.
    failures = StepExecutor(view, plan, judge).failures_beside_wait()
    counted = (each for each in failures if judge.version or not judge.is_tolerated(each))
    work = _with_early_failure(work, next(counted, None))
    if any(each.progress is Readiness.IN_RELEASE for each in awaited):
        return work  # its steps may be meant to last for days
    return replace(work, overdue_at=_overdue_at(plan.began_at, plan.timeout))


def _with_early_failure(work: Work, failure: Verdict | None) -> Work:
    if failure is None:
        return work
    return replace(work, early_failure=failure.plain_reason, failed_service=failure.service)


def _with_plan_end(view: StoreView, work: Work, plan: Plan) -> Work:
    failure = plan.failure
    if not plan.steps and plan.cleanup is None and (failure or plan.changes_nothing):
        # It has only stood in line, or passed it. As the newest work, it would hide how the one
        # before it ends.
        work = replace(work, began_at=Instant(0), ended_at=Instant(0))
    if failure is None:
        return replace(work, state=WorkState.SUCCEEDED)
    work = replace(work, was_overtaken=_was_overtaken(plan))
    return _failed(view, work, failure.plain_message or failure.message, failure.service)


def _failed(view: StoreView, work: Work, reason: str, service: str = "") -> Work:
    advice = (
        f"swarmlet service why {service}"
        if service
        else advised_command(view, work.name, "history")
    )
    return replace(
        work, state=WorkState.FAILED, details=reason, advice=advice, failed_service=service
    )


# --- versions -------------------------------------------------------------------------------------


def _with_version(view: StoreView, work: Work, version: Deployment) -> Work:
    """Set an operation's state from its entry in the stack's history.

    The history goes on judging a deployment whose plan has not waited.
    """
    if version.state is DeploymentState.FAILED:
        reason = version.plain_message or version.message
        work = _failed(
            view, replace(work, ended_at=version.ended_at), reason, version.failed_service
        )
        return _with_undoing(view, work, version) if version.atomic else work
    if version.state is DeploymentState.SUPERSEDED:
        work = replace(work, was_overtaken=True)
        return _failed(
            view, work, version.message or "the stack was changed again before all services ran"
        )
    if version.state.is_open:
        return _open_version(view, work, version)
    return replace(work, state=WorkState.SUCCEEDED, ended_at=version.ended_at)


def _open_version(view: StoreView, work: Work, version: Deployment) -> Work:
    stack = work.name
    worst = verdict.judge(view, stack, version)
    is_written = version.state is not DeploymentState.APPLYING
    if is_written and worst.progress is Readiness.STOPPED:
        # Its record stays open until somebody starts that service, which may be never.
        ended_at = version.written_at
        return replace(work, state=WorkState.SUCCEEDED, details=worst.reason, ended_at=ended_at)
    if version.is_rollback:
        reason = "that would leave a mix of versions"
        advice = "wait for its end, or deploy the version that you want with --replace"
    elif is_written:
        reason = "all services have their new version already"
        advice = f"to go back: {advised_command(view, stack, 'rollback')}"
    else:
        reason = "its command writes the services itself"
        advice = "end that command with Ctrl-C"
    # A slow update of many replicas is no fault, and its service tells if it gets stuck.
    overdue_at = Instant(0) if is_written else _overdue_at(version.started_at, version.timeout)
    details = f"services changed so far: {len(version.changes)}"
    if is_written:
        details = worst.plain_reason or _MONITORING
    elif version.is_rollback:
        order = RunningRollback(view, stack, version, version.written_at)
        details = order.describe_wait() or details
        work = _with_early_failure(work, order.early_failure())
        if jobs := order.awaited_jobs:
            overdue_at = Instant(version.started_at + OVERDUE_BEHIND_JOB)
            advice = f"wait, or end the job: swarmlet stop {jobs[min(jobs)]}"
    return replace(
        work,
        state=WorkState.RUNNING,
        details=details,
        ended_at=Instant(0),
        overdue_at=overdue_at,
        why_it_goes_on=reason,
        crashing=verdict.crashing_in(view, version),
        advice=advice,
        is_gone_when_done=is_written and not version.has_changes,
    )


def _with_undoing(view: StoreView, failed: Work, version: Deployment) -> Work:
    """Add the rollback to a failed atomic deployment, which counts as running until that ends."""
    history = view.deployments[failed.name]
    undoing = undoing_of(history, version)
    if undoing is None and version.id != history[-1].id:
        return failed
    going_on = replace(failed, state=WorkState.RUNNING, why_it_goes_on="it is being taken back")
    back = _with_version(view, going_on, undoing) if undoing else going_on
    if back.is_open:
        details = f"{failed.details}; it is being taken back"
        if undoing:
            details += f": {back.details}"
        return replace(back, details=details, is_gone_when_done=False)
    ending = "it was taken back"
    if back.state == WorkState.FAILED:
        ending = f"taking it back has failed too: {back.details}"
    return replace(failed, details=f"{failed.details}; {ending}", ended_at=back.ended_at)
