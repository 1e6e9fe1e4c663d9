"""How every place that shows problems orders, groups and counts them.

Each problem counts once, also one that follows from another. It is shown beside its cause.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.model.problems import ClusterProblem


class ProblemGroup(NamedTuple):
    """A root cause, and in ``members`` that problem and all its effects, the worst first."""

    cause: ClusterProblem
    members: list[ClusterProblem]


def group_problems(problems: Iterable[ClusterProblem]) -> list[ProblemGroup]:
    """The groups, the one with the worst member first. Equally bad ones keep their order."""
    by_id = {problem.id: problem for problem in problems}
    members = defaultdict[str, list[ClusterProblem]](list)
    for problem in by_id.values():
        root = problem
        seen = {problem.id}
        while causes := [c for c in root.caused_by if c in by_id and c not in seen]:
            root = by_id[causes[0]]
            seen.add(root.id)
        members[root.id].append(problem)
    groups = (
        ProblemGroup(by_id[root], sorted(found, key=lambda p: (-p.severity, p.id != root)))
        for root, found in members.items()
    )
    return sorted(groups, key=lambda group: -group.members[0].severity)
