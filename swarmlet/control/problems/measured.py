"""Finds the problems that the state does not show: of disks, managers, proxies and routes."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.control import forwarding
from swarmlet.control.evictions import slot_name
from swarmlet.control.outcomes.incidents import CRASH_GAP
from swarmlet.control.problems.services import absent_nodes, pushed_image
from swarmlet.control.problems.subjects import fault_id, node_problem, service_problem
from swarmlet.control.roles import quorum
from swarmlet.model import causes
from swarmlet.model.disks import DiskSpace
from swarmlet.model.https.reports import NodeProxyReport, ProxyState, RouteReport
from swarmlet.model.https.requests import RouteLoad
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.listeners import HostListeners, service_conflicts
from swarmlet.model.node_faults import Fault, NodeFault
from swarmlet.model.objects import Node, NodeCause, Service
from swarmlet.model.paths import name_some
from swarmlet.model.problems import (
    ClusterProblem,
    ProblemKind,
    Severity,
    UnlimitedLog,
    kind_of,
)
from swarmlet.model.publish_addresses import OVERRIDE
from swarmlet.model.quantities import format_age, format_bytes
from swarmlet.model.specs import Role, stack_of
from swarmlet.model.stack_dialect import Change, change_advice, label_change
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.plain_text import one_line
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import PortKey, StoreView, ingress_ports

#: A disk is nearly full below this share of free bytes or inodes, unless AMPLE_SPACE is free.
LOW_SHARE: Final = 0.10
AMPLE_SPACE: Final = 50 << 30
#: A nearly full disk has room again at this multiple of the limits.
RECOVERY_FACTOR: Final = 1.5

#: A log of at least BIG_LOG bytes is a problem if its pace fills its disk within FILLS_WITHIN.
BIG_LOG: Final = 32 << 20
FILLS_WITHIN: Final = 7 * 86_400 * SECOND

#: A promoted node may take this long to get its vote.
JOIN_TIME: Final = 60 * SECOND

#: A route fails above this share of failed requests in a minute, if they are at least MIN_ERRORS.
FAILING_SHARE: Final = 0.05
MIN_ERRORS: Final = 5
_ERROR_CAUSES: Final = (ProblemKind.SERVICE_UNHEALTHY, ProblemKind.ROUTE_UNSERVED)

#: The faults that a full disk explains.
_WRITES: Final = (Fault.STATE_FILES, Fault.AUDIT_LOG)

_LIMIT_LOG: Final = Change(
    "--log-driver json-file --log-opt max-size=10m",
    "set logging: {driver: json-file, options: {max-size: 10m}}",
)
_RAISE_LIMIT: Final = Change("--limit-memory SIZE", "set a higher mem_limit")


def disk_problem(
    node: Node, disks: Iterable[DiskSpace], *, was_full: bool
) -> ClusterProblem | None:
    """The problem of a node whose state or engine is on a nearly full or read-only disk."""
    factor = RECOVERY_FACTOR if was_full else 1
    reasons = []
    for disk in disks:
        if disk.read_only:
            problem = node_problem(ProblemKind.DISK_FULL, node, f"{disk.path} is read-only")
            headline = f"node {problem.object} cannot write to its disk"
            return replace(problem, headline=headline, advice=f"on {problem.object}: sudo dmesg")
        if disk.free < factor * min(LOW_SHARE * disk.size, AMPLE_SPACE):
            free = format_bytes(disk.free)
            size = format_bytes(disk.size)
            reasons.append(f"{disk.path} has {free} of {size} left")
        elif disk.free_inodes < factor * LOW_SHARE * disk.inodes:
            reasons.append(f"{disk.path} has room for {disk.free_inodes} more files")
    return node_problem(ProblemKind.DISK_FULL, node, "; ".join(reasons)) if reasons else None


def fault_problem(node: Node, fault: NodeFault) -> ClusterProblem:
    """The problem for something that a node knows to be broken in itself."""
    kind = kind_of(fault)
    problem = node_problem(kind, node, fault.reason)
    caused_by = problem.caused_by
    if fault.name in _WRITES:
        caused_by += (ProblemKind.DISK_FULL.id_for(node.id),)
    return replace(
        problem,
        id=fault_id(kind, node.id, fault.name),
        headline=fault.title.replace("{}", problem.object),
        advice=fault.advice.replace("{}", problem.object),
        caused_by=caused_by,
    )


def network_notes(
    view: StoreView, service: Service, problems: Iterable[ClusterProblem]
) -> Iterator[str]:
    """The lines of ``service why`` about broken networks on the nodes that a service uses."""
    used = {task.node_id for task in view.active_tasks(service.id)}
    if forwarding.is_published(view, service):  # its clients enter through any node
        used = {node.id for node in view.nodes()}
    for problem in problems:
        if problem.kind is ProblemKind.NETWORK_BROKEN and used.intersection(problem.node_ids):
            yield f"{problem.title}: {one_line(problem.reason)}; {problem.advice}"


def log_problems(
    view: StoreView, node: Node, logs: Iterable[UnlimitedLog], listed: Collection[str]
) -> Iterator[ClusterProblem]:
    """The logs of a node that will fill its disk. ``listed`` has the IDs of present problems."""
    for log in logs:
        task = view.task(log.task_id)
        service = view.service(task.service_id) if task else None
        if service is None or log.size < BIG_LOG:
            continue
        ident = ProblemKind.LOG_UNLIMITED.id_for(f"{service.spec.name}/{node.id}")
        left = log.free * log.age // log.size
        if left < FILLS_WITHIN * (RECOVERY_FACTOR if ident in listed else 1):
            reason = (
                f"it has no limit that fits, and has grown by {format_bytes(log.size)} in "
                f"{format_age(log.age)}; at this pace the disk of {node.display_name} is full in "
                f"{format_age(left)}"
            )
            problem = service_problem(ProblemKind.LOG_UNLIMITED, service, reason)
            advice = change_advice(service.spec, _LIMIT_LOG)
            yield replace(problem, id=ident, node_ids=(node.id,), advice=advice)


def memory_problems(
    view: StoreView, kills: Mapping[str, int], now: int
) -> Iterator[ClusterProblem]:
    """The running tasks that have lately lost a process; ``kills`` says when, by task ID."""
    for task in filter(None, map(view.task, sorted(kills))):
        service = view.service(task.service_id)
        at = kills[task.id]
        is_up = task.is_up and task.node_id not in view.down_nodes()
        if service and is_up and abs(now - at) < CRASH_GAP:
            limits = task.spec.resources.limits if task.spec.resources else None
            limit = limits.memory_bytes if limits else 0
            if limit:
                cause = f"has used its limit of {format_bytes(limit)}"
            else:
                cause = "has lost a process when its node ran out of memory"
            reason = f"{slot_name(task)} {cause}; its main process still runs"
            problem = service_problem(ProblemKind.OUT_OF_MEMORY, service, reason, at)
            # Another task may have taken the memory, and a limit would only harm this one more.
            advice = change_advice(service.spec, _RAISE_LIMIT)
            yield replace(problem, advice=advice if limit else "swarmlet stats --since 1h")


def image_problems(view: StoreView, node: Node, lost: frozenset[str]) -> Iterator[ClusterProblem]:
    """The services whose pushed image has a ``lost`` blob, which no node could give this one."""
    for service in view.services() if lost else ():
        image = pushed_image(view, service)
        if image and not lost.isdisjoint(image.blobs):
            reason = f"a layer is damaged on {node.display_name}, and no node could send a good one"
            problem = service_problem(ProblemKind.IMAGE_LOST, service, reason)
            yield replace(problem, id=f"{problem.id}/{node.id}", node_ids=(node.id,))


def port_problem(service: Service, hosts: Collection[HostListeners]) -> ClusterProblem | None:
    """Report a published port that a program on a host also uses, unless a label allows it."""
    labels = service.spec.labels
    ports = () if OVERRIDE.name in labels else set(ingress_ports(service.ports))
    conflicts = service_conflicts(labels, ports, hosts)
    if not conflicts:
        return None
    problem = service_problem(ProblemKind.PORT_TAKEN, service, "; ".join(map(str, conflicts)))
    taken = {(conflict.protocol, conflict.port) for conflict in conflicts}
    keep = change_advice(service.spec, label_change({OVERRIDE: "true"}))
    advice = f"to give it back: {_how_to_give_back(service, taken)}; to keep it: {keep}"
    return replace(problem, advice=advice)


def _how_to_give_back(service: Service, taken: Collection[PortKey]) -> str:
    if stack_of(service.spec):  # after an update, the next deployment would take the port again
        return "change ports in the stack's file, and deploy again"
    targets = {port.target_key for port in service.ports if port.key in taken}
    options = [f"--publish-rm {target}/{protocol}" for protocol, target in sorted(targets)]
    # That option removes every port with the same target, so the harmless ones are added again.
    options += [
        f"--publish-add published={port.published_port},target={port.target_port},"
        f"protocol={port.key[0]},mode={port.publish_mode or 'ingress'}"
        for port in service.ports
        if port.target_key in targets and port.key not in taken
    ]
    return f"swarmlet service update {' '.join(options)} {service.spec.name}"


def quorum_problems(
    view: StoreView, voters: Collection[str], voting: Collection[str]
) -> Iterator[ClusterProblem]:
    """The quorum is lost, or a manager is missing and the next failure would lose it.

    A cluster of one or two managers that all answer is not reported: its size was chosen.
    """
    silent = (view.node(ident) for ident in sorted(voters) if ident not in voting)
    missing = [node for node in silent if node]
    present = len(voters) - len(missing)
    needed = quorum(len(voters))
    if missing and present <= needed:
        kind = ProblemKind.QUORUM_LOST if present < needed else ProblemKind.QUORUM_AT_RISK
        names = name_some([node.display_name for node in missing])
        reason = (
            f"{present} of {len(voters)} managers answer, {needed} are needed; missing: {names}"
        )
        if present < needed:
            reason += "; running tasks continue, but nothing is changed or repaired"
        kinds = () if present < needed else (ProblemKind.NODE_DOWN, ProblemKind.MANAGER_UNREACHABLE)
        problem = ClusterProblem.of(kind, "cluster", reason)
        yield replace(
            problem,
            node_ids=tuple(node.id for node in missing),
            caused_by=tuple(cause.id_for(node.id) for node in missing for cause in kinds),
            advice=f"start {names}; {problem.advice}",
        )


def manager_problems(
    view: StoreView, voters: Collection[str], voting: Collection[str], now: Instant
) -> Iterator[ClusterProblem]:
    """The managers that are not among the ``voting`` ones, or whose state differs."""
    kind = ProblemKind.MANAGER_UNREACHABLE
    for node in view.nodes():
        # A node whose role is changing has no vote yet, or gives it up on purpose.
        if node.role is not Role.MANAGER or node.spec.role is not Role.MANAGER:
            continue
        if causes.of_node(node.status) is NodeCause.STATE_DIFFERS:
            name = node.display_name
            yield replace(
                node_problem(kind, node, node.status.message),
                headline=f"manager {name} may give wrong answers",
                advice=f"swarmlet node demote {name}, then swarmlet node promote {name}",
            )
        elif node.id in voting:
            continue
        elif node.id in voters:
            yield node_problem(kind, node, "it does not answer the leader")
        elif abs(now - node.updated_at) > JOIN_TIME:
            yield node_problem(kind, node, "it has no vote yet")


def proxy_problem(node: Node, report: NodeProxyReport) -> ClusterProblem | None:
    """The problem of a node whose proxy does not run, or runs and misses some requests."""
    if not report.problem:
        return None
    problem = node_problem(ProblemKind.PROXY_FAILED, node, report.problem)
    headline = (
        "" if report.state is ProxyState.FAILED else f"the proxy of {report.node} has a fault"
    )
    return replace(problem, headline=headline, advice=report.advice or problem.advice)


def route_problem(
    view: StoreView, service: Service, routes: Sequence[RouteReport]
) -> ClusterProblem | None:
    """The problem of a service with a route that lacks nodes, tasks, certificate or a way in."""
    if is_stopped(view, service):
        return None
    found = []
    for route in routes:
        has_no_task = not (route.ready_tasks or route.redirect_to or route.asleep)
        is_changing = not view.steady_slots(service.id) if has_no_task else service.is_updating
        if route.serving_nodes and (is_changing or not route.problems):
            continue
        reason = "; ".join(route.problems)
        problem = replace(
            service_problem(ProblemKind.ROUTE_UNSERVED, service, reason),
            headline=f"{route.url} is not served",
            caused_by=(ProblemKind.SERVICE_UNHEALTHY.id_for(route.service),),
        )
        if not route.serving_nodes:
            return _with_proxies(view, problem)
        if not has_no_task and not route.admits_nobody:
            headline = f"{route.url} is served only in part"
            problem = replace(problem, headline=headline, severity=Severity.DEGRADED)
        found.append(problem)
    found += _name_problems(view, service, routes)
    return max(found, key=lambda problem: problem.severity, default=None)


def _name_problems(
    view: StoreView, service: Service, routes: Sequence[RouteReport]
) -> Iterator[ClusterProblem]:
    """The routes whose names lead visitors to a node at which they do not get in."""
    if view.is_rehearsal:  # its names point to the real cluster, and nobody must change that
        return
    for route in routes:
        dns = route.dns
        if dns is None or not dns.failing_nodes:
            continue
        nodes = [node.id for node in view.nodes() if node.display_name in dns.failing_nodes]
        # It names no cause. Under its node's problem, lists would hide the advice about DNS.
        problem = replace(
            service_problem(ProblemKind.ROUTE_UNSERVED, service, f"the name {dns.message}"),
            headline=f"visitors cannot reach {route.url}",
            advice=f"in DNS, point {route.host} to {name_some(route.serving_nodes)}",
            node_ids=absent_nodes(view, nodes.__contains__),
        )
        if dns.is_unreachable:
            yield problem
        else:
            yield replace(problem, headline=f"some {problem.headline}", severity=Severity.DEGRADED)


def _with_proxies(view: StoreView, problem: ClusterProblem) -> ClusterProblem:
    """Add the nodes that should serve routes, as the cause of a route that none serves."""
    proxies = sorted(node.id for node in view.nodes() if runs_proxy(view.cluster_labels, node))
    kinds = (ProblemKind.NODE_DOWN, ProblemKind.PROXY_FAILED)
    return replace(
        problem,
        node_ids=absent_nodes(view, proxies.__contains__),
        caused_by=tuple(kind.id_for(node_id) for node_id in proxies for kind in kinds),
    )


def request_problem(
    service: Service, loads: Mapping[str, RouteLoad], old: ClusterProblem | None
) -> ClusterProblem | None:
    """The problem of a service whose HTTP requests fail; ``old`` is the one listed so far.

    Only successful requests clear the problem, so it lasts while a broken site has no visitors.
    """
    found = []
    for name, load in sorted(loads.items()):
        counts = load.counts
        # Requests without an answer count only if none succeeds and there are several of them.
        # Otherwise slow requests that will still be answered would raise an alarm.
        none_succeeds = counts.errors >= counts.finished
        hung = counts.unanswered if none_succeeds and counts.unanswered >= MIN_ERRORS else 0
        failed = counts.errors + hung
        total = max(counts.finished, counts.errors) + hung
        # On a quiet site a single error is a large share, so each rule also needs a count.
        is_down = failed > 1 and 2 * failed > total
        is_failing = failed >= MIN_ERRORS and failed > FAILING_SHARE * total
        # A listed problem ends at half the limit, or a rate near the limit would come and go.
        still_fails = old is not None and failed > FAILING_SHARE / 2 * total
        if is_down or is_failing or still_fails:
            how = "got no answer" if hung > counts.errors else "failed with a status of 5xx"
            reason = f"{failed} of {total} requests {how} within a minute"
            found.append(
                replace(
                    service_problem(ProblemKind.ROUTE_FAILING, service, reason),
                    headline=f"{name} fails {'most' if is_down else 'some'} requests",
                    severity=Severity.OUTAGE if is_down else Severity.DEGRADED,
                    caused_by=tuple(kind.id_for(service.spec.name) for kind in _ERROR_CAUSES),
                )
            )
    idle = None if any(load.counts.finished for load in loads.values()) else old
    return max(found, key=lambda problem: problem.severity, default=idle)
