"""Notes in a stack's standing what each plan has yet to do, in case it never does."""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepAction
from swarmlet.model.stack_standing import StackStanding, UnfinishedPlan


def with_progress(standing: StackStanding, plan: Plan) -> StackStanding:
    """The standing after the steps that a plan has taken so far."""
    if plan.kind is PlanKind.RESTART:
        return standing  # after half a restart, all services run as they should
    unfinished = (each for each in _plans_after(standing, plan) if each.reached and each.left)
    standing = replace(standing, unfinished=tuple(unfinished))
    if plan.kind is not PlanKind.DEPLOYMENT:
        return standing
    return replace(standing, migrations_ahead=_migrations_after(standing, plan))


def _plans_after(standing: StackStanding, plan: Plan) -> Iterator[UnfinishedPlan]:
    reached = plan.reached()
    for earlier in standing.unfinished:
        if earlier.id != plan.id:
            # Else the advice to finish or undo it would undo what somebody has asked for since.
            yield UnfinishedPlan(
                id=earlier.id,
                reached=tuple(name for name in earlier.reached if name not in reached),
                left=tuple(name for name in earlier.left if name not in reached),
            )
    if plan.kind is not PlanKind.DEPLOYMENT:  # what that leaves is in its wanted version
        left = tuple(step.service for step in plan.pending())
        yield UnfinishedPlan(id=plan.id, reached=tuple(sorted(reached)), left=left)


def _migrations_after(standing: StackStanding, deployment: Plan) -> dict[str, tuple[str, ...]]:
    caught_up = deployment.deployed()
    ahead = {
        name: jobs for name, jobs in standing.migrations_ahead.items() if name not in caught_up
    }
    pending = list(deployment.pending())
    # A job that the plan has not reached has changed no data.
    written = {step.service for step in deployment.steps if step.writes}
    written -= {step.service for step in pending}
    for step in pending:
        follows_files = step.action is StepAction.RUN and not step.keeps_settings
        if follows_files and (begun := _migrations_before(step) & written):
            ahead[step.service] = tuple(sorted(begun.union(ahead.get(step.service, ()))))
    return ahead


def _migrations_before(step: PlanStep) -> set[str]:
    """The jobs after which the old version of a step's service may no longer suit its data."""
    jobs = set(step.stops_for)
    if step.writes:  # a service that was stopped already has not had to stop for its job
        jobs |= step.awaited_completions()
    return jobs
