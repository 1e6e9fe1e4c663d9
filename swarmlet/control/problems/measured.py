"""Finds the problems that the state does not show: of disks, managers, proxies and routes."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control.problems.services import absent_nodes
from swarmlet.control.problems.subjects import node_problem, service_problem
from swarmlet.model.https.reports import NodeProxyReport, ProxyState, RouteReport
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.objects import STATE_DIFFERS, Node, Service
from swarmlet.model.problems import ClusterProblem, DiskSpace, ProblemKind
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import Role
from swarmlet.state.store import StoreView

#: A disk is nearly full below this share of free bytes or inodes, unless AMPLE_SPACE is free.
LOW_SHARE: Final = 0.10
AMPLE_SPACE: Final = 50 << 30
#: A nearly full disk has room again at this multiple of the limits.
RECOVERY_FACTOR: Final = 1.5


def disk_problem(
    node: Node, disks: Iterable[DiskSpace], *, was_full: bool
) -> ClusterProblem | None:
    """The problem of a node whose state or engine is on a nearly full or read-only disk."""
    factor, reasons = RECOVERY_FACTOR if was_full else 1, []
    for disk in disks:
        if disk.read_only:
            reasons.append(f"{disk.path} is read-only")
        elif disk.free < factor * min(LOW_SHARE * disk.size, AMPLE_SPACE):
            free, size = format_bytes(disk.free), format_bytes(disk.size)
            reasons.append(f"{disk.path} has {free} of {size} left")
        elif disk.free_inodes < factor * LOW_SHARE * disk.inodes:
            reasons.append(f"{disk.path} has room for {disk.free_inodes} more files")
    return node_problem(ProblemKind.DISK_FULL, node, "; ".join(reasons)) if reasons else None


def manager_problems(view: StoreView, voting: Collection[str]) -> Iterator[ClusterProblem]:
    """The managers that are not among the ``voting`` ones, or whose state differs."""
    for node in view.nodes():
        if node.role is Role.MANAGER and node.spec.role is Role.MANAGER:
            if node.status.message == STATE_DIFFERS:
                yield node_problem(ProblemKind.MANAGER_UNREACHABLE, node, STATE_DIFFERS)
            elif node.id not in voting:
                reason = f"it does not answer the leader; {len(voting)} of the managers vote"
                yield node_problem(ProblemKind.MANAGER_UNREACHABLE, node, reason)


def proxy_problem(node: Node, report: NodeProxyReport) -> ClusterProblem | None:
    if report.state is not ProxyState.FAILED:
        return None
    reason = "; ".join(filter(None, (report.problem, report.advice)))
    return node_problem(ProblemKind.PROXY_FAILED, node, reason)


def route_problem(
    view: StoreView, service: Service, routes: Sequence[RouteReport]
) -> ClusterProblem | None:
    """The problem of a service with a route that no node serves, or that no task accepts."""
    for route in routes:
        has_no_task = bool(route.problems) and not (route.ready_tasks or route.redirect_to)
        if route.serving_nodes and not (has_no_task and view.steady_slots(service.id)):
            continue
        reason = f"{route.url}: {'; '.join(route.problems)}"
        problem = service_problem(ProblemKind.ROUTE_UNSERVED, service, reason)
        if route.serving_nodes:
            return replace(
                problem, caused_by=(ProblemKind.SERVICE_UNHEALTHY.id_for(route.service),)
            )
        labels = view.cluster_labels
        proxies = sorted(node.id for node in view.nodes() if runs_proxy(labels, node))
        kinds = (ProblemKind.NODE_DOWN, ProblemKind.PROXY_FAILED)
        return replace(
            problem,
            node_ids=absent_nodes(view, proxies.__contains__),
            caused_by=tuple(kind.id_for(node_id) for node_id in proxies for kind in kinds),
        )
    return None
