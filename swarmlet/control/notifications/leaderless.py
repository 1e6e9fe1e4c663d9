"""Decides what a manager reports when there is no leader, who normally sends all notifications."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from swarmlet.control.notifications.tracker import is_silenced
from swarmlet.control.problems.subjects import node_problem, open_problem
from swarmlet.control.roles import quorum
from swarmlet.model.notifications.records import ReportedProblem
from swarmlet.model.objects import Node
from swarmlet.model.paths import name_some
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import ReportProblems
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: Seconds without a leader until the message. An election, an upgrade or a reboot takes less.
REPORT_AFTER: Final = 120.0


def problem_of(
    view: StoreView, manager: Node, voters: Mapping[str, bool], since: Instant
) -> ClusterProblem:
    """The problem of a manager without a leader. ``voters`` says of each whether it answers.

    The manager cannot tell lost peers from a cut of its own network. So the advice does not name
    ``--force-new-cluster``, which would split a cluster that works.
    """
    name = manager.display_name
    missing = name_some([node_name(view, ident) for ident in voters if not voters[ident]])
    present = sum(voters.values())
    needed = quorum(len(voters))
    if present < needed:
        reason = f"it reaches {present} of {len(voters)} managers, and {needed} are needed"
        advice = f"start {missing}, or mend the network of {name}; then: swarmlet status"
    else:
        reason = f"it reaches {present} of {len(voters)} managers, but follows none of them"
        advice = "on each manager: sudo swarmlet doctor"
    reason += "; unless the others have a leader, nothing is repaired, backed up or reported"
    return replace(
        node_problem(ProblemKind.QUORUM_LOST, manager, reason, since),
        headline=f"manager {name} has no leader",
        advice=advice,
        caused_by=(),
    )


def is_planned(
    view: StoreView, own: ClusterProblem, voters: Mapping[str, bool], now: Instant
) -> bool:
    """Whether notifications are silenced for this manager, or for all unreachable ones.

    One of them is not enough: a manager that fails during the work on another is no planned work.
    """
    if is_silenced(view, own, now):
        return True
    missing = [replace(own, node_ids=(ident,)) for ident, answers in voters.items() if not answers]
    return bool(missing) and all(is_silenced(view, problem, now) for problem in missing)


def hand_over(view: StoreView, problem: ClusterProblem) -> ReportProblems | None:
    """The command that stores a leaderless manager's problem as reported; None if needless.

    The new leader then finds the problem gone, and reports its end like any other.
    """
    if not view.receivers or open_problem(view, problem.id):
        return None
    if not view.supports(problem.kind):
        return None  # an older manager would stop at the command
    old = view.reported_problems.get(problem.id)
    record = ReportedProblem(problem=problem, version=old.version if old else 0)
    return ReportProblems(updated=(record,))
