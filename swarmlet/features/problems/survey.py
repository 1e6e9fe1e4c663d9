"""Collects, on the leader, the problems of nodes, disks, proxies, routes and managers."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from swarmlet.control.problems import measured
from swarmlet.control.problems.listing import object_exists
from swarmlet.control.problems.pressure import joined_with_shortage, shortage_problems
from swarmlet.control.problems.subjects import node_problem
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.https.statistics import RouteStatistics
from swarmlet.features.https.status.core.survey import Misdirected, RouteSurvey
from swarmlet.features.https.status.node import RouteChecker
from swarmlet.model import older_texts
from swarmlet.model.disks import DiskSpace
from swarmlet.model.https.options import MAINTENANCE
from swarmlet.model.https.reports import ProxyState
from swarmlet.model.https.requests import RouteLoads
from swarmlet.model.listeners import HostListeners
from swarmlet.model.objects import Node, Service
from swarmlet.model.pressure import Shortage
from swarmlet.model.problems import ClusterProblem, NodeFindings, ProblemKind
from swarmlet.rpc.legacy import LISTENERS
from swarmlet.rpc.nodes import NodeMethod, for_each_node
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager

#: The least seconds between two surveys of the nodes, and the timeout of one survey.
SURVEY_EVERY: Final = 20.0
TIMEOUT: Final = 4.0

#: Seconds after which a node whose findings have not come is asked for its disks alone.
DISKS_ALONE_AFTER: Final = 1.5

#: Seconds for which a request is in the figures of its route.
COUNTED_FOR: Final = 60.0

#: Proxies get this long to load the routes of a changed service.
LOAD_TIME: Final = 10 * SECOND

DISK_SPACE: Final = NodeMethod[None, list[DiskSpace]]("disk-space", None, list[DiskSpace])
NODE_FINDINGS: Final = NodeMethod[None, NodeFindings]("node-findings", None, NodeFindings)

_OF_FINDINGS: Final = (
    ProblemKind.NETWORK_BROKEN,
    ProblemKind.DAEMON_FAULT,
    ProblemKind.RESTART_NEEDED,
    ProblemKind.POLICY_UNENFORCED,
    ProblemKind.LOG_UNLIMITED,
    ProblemKind.IMAGE_LOST,
    ProblemKind.OUT_OF_MEMORY,
    ProblemKind.OUT_OF_PROCESSES,
)
_OF_ROUTES: Final = (
    ProblemKind.PROXY_FAILED,
    ProblemKind.ROUTE_UNSERVED,
    ProblemKind.ROUTE_FAILING,
)
_SURVEYED: Final = (ProblemKind.DISK_FULL, ProblemKind.PORT_TAKEN, *_OF_FINDINGS, *_OF_ROUTES)
_NO_VERDICT: Final = frozenset({ProxyState.UNKNOWN, ProxyState.DOWN, ProxyState.STARTING})


def _is_surveyed(problem: ClusterProblem) -> bool:
    is_of_own_limit = problem.kind is ProblemKind.OUT_OF_MEMORY and bool(problem.service)
    return problem.kind in _SURVEYED and not is_of_own_limit


class NodeSurvey:
    """The problems found on nodes in one leader term. A node's problems stay while it is silent."""

    def __init__(self, context: FeatureContext, term: int) -> None:
        self.term = term
        self._context = context
        self._found: dict[str, ClusterProblem] = {}
        self._unserved_at: dict[str, float] = {}
        self._memory_kills: dict[str, int] = {}
        #: The last shortages that each node has reported.
        self._shortages: dict[str, tuple[Shortage, ...]] = {}
        self._hosts: dict[str, HostListeners] = {}
        self._misdirected = Misdirected()
        self._down = frozenset[str]()
        self._due_at = -math.inf
        self._lock = trio.Lock()

    async def problems(self, manager: "Manager") -> list[ClusterProblem]:
        """The measured problems. The nodes are called if their last answers are old."""
        view = manager.replica.view
        async with self._lock:
            if self._due_at == -math.inf:
                records = (
                    r for r in view.reported_problems.values() if not (r.ended_at or r.gone_at)
                )
                self._found = {r.problem.id: r.problem for r in records if _is_surveyed(r.problem)}
            # A site's outage is listed and reported together with its node's, not a survey later.
            has_lost_node = bool(view.routes) and not self._down.issuperset(view.down_nodes())
            if has_lost_node or trio.current_time() >= self._due_at:
                self._down = frozenset(view.down_nodes())
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._check_nodes, view)
                    nursery.start_soon(self._check_routes, view)
                self._found = {i: p for i, p in self._found.items() if object_exists(view, p)}
                self._due_at = trio.current_time() + SURVEY_EVERY
        members = manager.member.members()
        voting = {member.id for member in members if member.voter and member.reachable}
        voting = (voting | {manager.node_id}).difference(manager.members.regressed())
        voters = [member.id for member in members if member.voter]
        return [
            *self._found.values(),
            *measured.memory_problems(view, self._memory_kills, self._context.now()),
            *measured.manager_problems(view, voters, voting, self._context.now()),
            *measured.quorum_problems(view, voters, voting),
        ]

    def _set_problem(self, ident: str, problem: ClusterProblem | None) -> None:
        old = self._found.pop(ident, None)
        if problem is not None:
            self._found[ident] = replace(problem, since=old.since if old else self._context.now())

    def _store_disks(self, view: StoreView, node: Node, disks: Sequence[DiskSpace]) -> None:
        ident = ProblemKind.DISK_FULL.id_for(node.id)
        problem = measured.disk_problem(node, disks, was_full=ident in self._found)
        if not any(disk.read_only for disk in disks):
            shortages = shortage_problems(view, node, self._shortages.get(node.id, ()))
            problem = shortages.get(ProblemKind.DISK_FULL, problem)
        self._set_problem(ident, problem)

    def _store_findings(self, view: StoreView, node: Node, findings: NodeFindings) -> None:
        kills = {i: self._context.now() - age for i, age in findings.memory_kills.items()}
        self._memory_kills = {i: at for i, at in self._memory_kills.items() if view.task(i)} | kills
        self._shortages[node.id] = findings.shortages
        for shortage in findings.shortages:
            for task in shortage.killed:  # it is the node's problem, and none of that task
                self._memory_kills.pop(task.task_id, None)
        logs = measured.log_problems(view, node, findings.logs, self._found)
        found = [joined_with_shortage(problem, node, findings.shortages) for problem in logs]
        shortages = shortage_problems(view, node, findings.shortages).values()
        found += (problem for problem in shortages if problem.kind in _OF_FINDINGS)
        found += measured.image_problems(view, node, findings.lost_blobs)
        found += (measured.fault_problem(node, fault) for fault in findings.faults)
        if reason := findings.restart_reason:
            stale = node_problem(ProblemKind.RESTART_NEEDED, node, reason)
            is_removed = findings.cannot_start
            if is_removed is None:
                is_removed = older_texts.cannot_start_again(reason)
            found.append(replace(stale, advice="swarmlet upgrade") if is_removed else stale)
        if findings.policy_problem:
            found.append(node_problem(ProblemKind.POLICY_UNENFORCED, node, findings.policy_problem))
        old = (
            i for i, p in self._found.items() if p.kind in _OF_FINDINGS and node.id in p.node_ids
        )
        for ident, problem in (dict.fromkeys(old) | {p.id: p for p in found}).items():
            self._set_problem(ident, problem)

    async def _check_nodes(self, view: StoreView) -> None:
        call = self._context.nodes.call
        down = view.down_nodes()
        nodes = [node for node in view.nodes() if node.id not in down]
        has_ports = any(service.ports for service in view.services())
        with_disks: set[str] = set()

        async def check_findings(node: Node, ended: trio.Event) -> None:
            with suppress(SwarmletError):
                findings = await call(node.id, NODE_FINDINGS, None)
                self._store_findings(view, node, findings)
                if findings.disks is not None:
                    self._store_disks(view, node, findings.disks)
                    with_disks.add(node.id)
            ended.set()

        async def check(node: Node) -> None:
            findings_ended = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(check_findings, node, findings_ended)
                # Findings that hang or fail must not hide a full disk, which may be their cause.
                with trio.move_on_after(DISKS_ALONE_AFTER):
                    await findings_ended.wait()
                with suppress(SwarmletError):
                    if node.id not in with_disks:
                        disks = await call(node.id, DISK_SPACE, None)
                        self._store_disks(view, node, disks)
                    if has_ports:
                        ports = await call(node.id, LISTENERS, None)
                        name = node.display_name
                        self._hosts[node.id] = HostListeners(name, node.status.addr, ports)

        def check_ports(service: Service) -> None:
            ident = ProblemKind.PORT_TAKEN.id_for(service.spec.name)
            self._set_problem(ident, measured.port_problem(service, self._hosts.values()))

        with trio.move_on_after(TIMEOUT):
            await for_each_node(nodes, check)
        self._hosts = {node.id: self._hosts[node.id] for node in nodes if node.id in self._hosts}
        await run_steps(map(check_ports, list(view.services())))

    async def _survey_routes(self, view: StoreView) -> RouteSurvey:
        checker = self._context.part(RouteChecker)
        survey = await checker.survey(view, ())
        survey.remember(self._misdirected)
        # While all nodes serve, no name can point to a dead one, and the resolver is spared.
        if survey.failing:
            survey.add_lookups(await checker.look_up(list(view.routes.hosts())))
        self._misdirected = survey.misdirected_names(view)
        return survey

    async def _check_routes(self, view: StoreView) -> None:
        if not view.routes:
            self._found = {i: p for i, p in self._found.items() if p.kind not in _OF_ROUTES}
            return
        loaded_before = self._context.now() - LOAD_TIME
        survey = await self._survey_routes(view)
        loads = await self._context.part(RouteStatistics).fetch()
        reports = {report.node: report for report in survey.nodes}
        for node in view.nodes():
            report = reports.get(node.display_name)
            # A node that is silent or starting keeps its problem, or its end would be announced.
            if report and report.state not in _NO_VERDICT:
                ident = ProblemKind.PROXY_FAILED.id_for(node.id)
                self._set_problem(ident, measured.proxy_problem(node, report))
        recent = trio.current_time() - COUNTED_FOR
        self._unserved_at = {i: at for i, at in self._unserved_at.items() if at > recent}
        all_have_answered = all(report.state is not ProxyState.UNKNOWN for report in survey.nodes)

        def check(service_id: str) -> None:
            service = view.service(service_id)
            if service is None:
                return
            # The proxies need time to load a change, or each deployment would raise an alarm.
            is_just_changed = loaded_before < service.updated_at <= self._context.now()
            if is_just_changed:
                return
            routes = list(survey.routes_of(view, service))
            self._check_requests(view, service, loads)
            # A node that did not answer may serve a route that no other node serves.
            is_certain = all_have_answered or all(route.serving_nodes for route in routes)
            if is_certain:
                ident = ProblemKind.ROUTE_UNSERVED.id_for(service.spec.name)
                self._set_problem(ident, measured.route_problem(view, service, routes))

        await run_steps(map(check, [service.id for service in view.services()]))

    def _check_requests(self, view: StoreView, service: Service, loads: RouteLoads | None) -> None:
        """Check the last minute's errors, unless it had no serving task or was in maintenance."""
        ident = ProblemKind.ROUTE_FAILING.id_for(service.spec.name)
        is_open = any(not MAINTENANCE.read(route.labels) for route in view.routes.of(service.id))
        if not is_open or not any(task.serves for task in view.active_tasks(service.id)):
            self._unserved_at[ident] = trio.current_time()
        if ident in self._unserved_at:
            self._set_problem(ident, None)
        elif loads is not None:
            own = loads.services.get(service.id, {})
            self._set_problem(ident, measured.request_problem(service, own, self._found.get(ident)))
