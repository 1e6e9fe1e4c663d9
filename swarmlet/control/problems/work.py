"""Reports long-running operations that have stopped halfway, or that take far too long."""

from collections.abc import Container, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.problems.subjects import open_problem
from swarmlet.control.work.cluster import RECOVERY
from swarmlet.control.work.remainders import find_remainder
from swarmlet.model.api.work import Work, WorkState, WorkSubject
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity
from swarmlet.model.stack_plans import PlanKind
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView

_KIND: Final = ProblemKind.WORK_UNFINISHED
_OF_FAILURES: Final = (
    ProblemKind.JOB_FAILED,
    ProblemKind.UPDATE_PAUSED,
    ProblemKind.SERVICE_UNHEALTHY,
)


def work_problems(
    view: StoreView, found: Sequence[Work], listed: Container[str], now: Instant
) -> Iterator[ClusterProblem]:
    """Yield a problem for each operation that is overdue or has stopped halfway.

    ``listed`` has the IDs of the other problems.
    """
    busy_stacks = {work.name for work in found if _may_mend_stack(work)}
    for work in found:
        if work.is_open and 0 < work.overdue_at < now:
            yield _overdue(work)
        if work.state != WorkState.HALFWAY or work.kind == RECOVERY:  # that has its own problems
            continue
        problem = _problem(work, "has stopped halfway", work.ended_at)
        # A deployment that has replaced another one is about to mend that. But a reported problem
        # lasts until then, or each attempt would announce its end.
        if problem.stack in busy_stacks and not open_problem(view, problem.id):
            continue
        causes = tuple(ident for ident in _possible_causes(view, work) if ident in listed)
        remainder = find_remainder(view, problem.stack) if causes and problem.stack else None
        if remainder and remainder.done == [work.failed_service]:
            continue  # nothing else has changed, so that service's problem says all
        if remainder:
            problem = replace(problem, reason=remainder.summary)
        yield replace(problem, caused_by=causes)


def _may_mend_stack(work: Work) -> bool:
    is_open_plan = work.subject == WorkSubject.STACK and work.cancellation is not None
    return is_open_plan and work.kind != PlanKind.RESTART


def _problem(work: Work, verdict: str, since: Instant) -> ClusterProblem:
    # There may be several imports, and a stack may be named like a node.
    key = work.id if work.subject == WorkSubject.CLUSTER else work.name
    return replace(
        ClusterProblem.of(_KIND, work.name, work.details, since),
        id=_KIND.id_for(f"{work.subject}/{key}"),
        stack=work.name if work.subject == WorkSubject.STACK else "",
        headline=f"{work.title} {verdict}",
        advice=work.advice,
    )


def _overdue(work: Work) -> ClusterProblem:
    problem = _problem(work, "lasts far longer than expected", work.overdue_at)
    if work.cancellation:
        problem = replace(problem, advice=f"wait, or end it: swarmlet work cancel {work.id}")
    return replace(problem, severity=Severity.WARNING)


def _possible_causes(view: StoreView, work: Work) -> list[str]:
    if work.subject == WorkSubject.NODE:
        nodes = (node for node in view.nodes() if node.display_name == work.name)
        return [ProblemKind.NODE_DOWN.id_for(node.id) for node in nodes]
    return [kind.id_for(work.failed_service) for kind in _OF_FAILURES]
