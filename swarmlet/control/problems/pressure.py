"""The one problem of a node that runs short: what ran out, who held it, and who was ended."""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.problems.subjects import node_problem
from swarmlet.model.objects import Node
from swarmlet.model.paths import name_some
from swarmlet.model.pressure import Shortage, Supply, SupplyHolder
from swarmlet.model.problems import SHORTAGE_KINDS, ClusterProblem, ProblemKind, Severity
from swarmlet.model.stack_dialect import Change, change_advice
from swarmlet.state.store import StoreView

_LIMITS: Final = {
    Supply.MEMORY: Change("--limit-memory SIZE", "set mem_limit"),
    Supply.PROCESSES: Change("--limit-pids COUNT", "set pids_limit"),
}


def shortage_problems(
    view: StoreView, node: Node, shortages: Iterable[Shortage]
) -> dict[ProblemKind, ClusterProblem]:
    """The worst problem of each kind. A past shortage counts until its culprit is removed."""

    def existing(tasks: Iterable[SupplyHolder]) -> tuple[SupplyHolder, ...]:
        return tuple(task for task in tasks if view.service_by_name(task.service))

    problems = []
    for reported in shortages:
        ended = existing(reported.ended)
        shortage = replace(reported, ended=ended, cleared=existing(reported.cleared))
        if shortage.culprit is None or existing([shortage.culprit]):
            problems.append(_problem(view, node, shortage))
        elif shortage.is_present:
            problems.append(_problem(view, node, replace(shortage, culprit=None)))
    return {problem.kind: problem for problem in sorted(problems, key=lambda p: p.severity)}


def _problem(view: StoreView, node: Node, shortage: Shortage) -> ClusterProblem:
    name = node.display_name
    supply = shortage.supply
    culprit = shortage.culprit
    problem = node_problem(SHORTAGE_KINDS[supply], node, "; ".join(_facts(shortage)))
    state = "is" if shortage.is_present else "was"
    headline = f"node {name} {state} short of {supply}"
    if culprit:
        headline += f" because of {culprit.service}"
    if supply.is_on_disk:
        advice = f"swarmlet system df -v {name}"
    elif culprit and (service := view.service_by_name(culprit.service)):
        advice = change_advice(service.spec, _LIMITS[supply])
    else:
        advice = "swarmlet stats --since 1h"
    return replace(problem, headline=headline, advice=advice, severity=_severity(shortage))


def _severity(shortage: Shortage) -> Severity:
    # Without memory the kernel makes room at once. Without the others, each write or fork fails.
    tasks_fail = shortage.is_exhausted and shortage.supply is not Supply.MEMORY
    if shortage.is_present and tasks_fail and shortage.holders:
        return Severity.OUTAGE
    if shortage.ended or shortage.killed or shortage.supply.is_on_disk:
        return Severity.DEGRADED
    return Severity.WARNING


def _facts(shortage: Shortage) -> Iterator[str]:
    amount = shortage.supply.format_amount
    if shortage.is_present:
        place = shortage.path or "it"
        yield f"{place} has {amount(shortage.free)} of {amount(shortage.size)} left"
    holders = list(shortage.holders)
    outside = shortage.outside
    if shortage.culprit and shortage.culprit.name not in {holder.name for holder in holders}:
        holders.insert(0, shortage.culprit)
        outside -= shortage.culprit.amount  # it has ended, and left its files behind
    shares = [f"{holder.name} held {amount(holder.amount)}" for holder in holders]
    if outside > max((holder.amount for holder in holders), default=0):
        shares.append(f"{amount(outside)} were in use otherwise")
    if shares:
        yield ", ".join(shares)
    if shortage.ended:
        yield f"the node has ended {_names(shortage.ended)}"
    if shortage.cleared:
        yield f"the ended container of {_names(shortage.cleared)} was deleted"
    if shortage.killed:
        yield f"the kernel has killed a process of {_names(shortage.killed)}"


def _names(tasks: Iterable[SupplyHolder]) -> str:
    return name_some([task.name for task in tasks])


def joined_with_shortage(
    log: ClusterProblem, node: Node, shortages: Iterable[Shortage]
) -> ClusterProblem:
    """A log that will fill a disk is part of the node's problem once that names its service."""
    culprits = (s.culprit.service for s in shortages if s.culprit and s.supply is Supply.DISK)
    if log.service not in culprits:
        return log
    return replace(log, caused_by=(*log.caused_by, ProblemKind.DISK_FULL.id_for(node.id)))


def with_shortage_as_cause(view: StoreView, problem: ClusterProblem) -> ClusterProblem:
    """A service's problem follows from the shortage for which its node has ended its tasks."""
    service = view.service_by_name(problem.service)
    if service is None or problem.kind is not ProblemKind.SERVICE_UNHEALTHY:
        return problem
    causes = set()
    for task in view.tasks_of_service(service.id):
        if task.status.ended_for is not None:
            causes.add(SHORTAGE_KINDS[task.status.ended_for].id_for(task.node_id))
        elif task.status.container and task.status.container.oom_killed:
            causes.add(ProblemKind.OUT_OF_MEMORY.id_for(task.node_id))
    return replace(problem, caused_by=(*problem.caused_by, *sorted(causes)))
