"""Checks that clients reach tasks through the published ports of nodes, with real connections.

Each machine runs a temporary task, and a client on each machine connects to the tasks through its
own node. So a provider's firewall needs no other port. The machines remove all of it when their
ssh sessions end, which covers ^C and a lost connection.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final
from urllib.parse import urlencode

from swarmlet.cli.app import App
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.polling import poll
from swarmlet.cli.diagnostics import ChecksFailed
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines.core import traffic
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.core.traffic import ClientPath
from swarmlet.cli.machines.machine import Machine, try_each
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import decode
from swarmlet.display.cells import ENDED
from swarmlet.host.core import network_checks
from swarmlet.host.core.network_checks import CheckResult, CheckTarget
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.model.api.network_checks import CHECK_NETWORK, NetworkReport
from swarmlet.model.json_types import Json

#: Seconds for the tasks to start. A slow start becomes a problem of the cluster only later.
_START_WITHIN: Final = 120.0

#: Seconds for a node to learn of new tasks and nodes, and to carry packets to them.
_ANSWER_WITHIN: Final = 30.0

#: The checks of ``network doctor`` that send packets from one node to another.
_PINGS: Final = frozenset({network_checks.VXLAN, network_checks.TUNNEL, network_checks.ENCRYPTED})

#: The most findings of ``network doctor`` in an error; a flushed table causes dozens.
_MAX_CAUSES: Final = 4


class TrafficCheck:
    """One check of machines that are nodes; ``nodes`` are all nodes of their cluster."""

    def __init__(self, app: App, machines: Sequence[Machine], nodes: Sequence[ClusterNode]) -> None:
        self._app = app
        self._nodes = {node.id: node for node in nodes}
        # Managers come first: the others can clean up only when the services are gone.
        ordered = sorted(machines, key=lambda machine: not machine.node.is_manager)
        self._machines = {machine.node.node_id: machine for machine in ordered}
        #: Why parts of the check could not be made.
        self._gaps: list[str] = []
        #: The host names of the nodes whose tasks did not start.
        self._without_task: set[str] = set()

    def run(self) -> bool:
        """Return whether the whole check could be made. Raises ChecksFailed if packets are lost."""
        with self._app.note_if_slow(" · connecting to published ports, as clients do …"):
            results = self._visit(self._start_tasks())
            failures = {path: reason for path, reason in results.items() if reason}
            # These pings also reach the nodes that this command has not logged in to.
            problems = self._find_problems(0.0 if failures else _ANSWER_WITHIN)
            self._clean_up()
        for gap in self._gaps:
            self._app.warn(f"the traffic was not checked in full: {gap}")
        if failures:
            paths = traffic.describe_failures(failures)
            raise _explain(f"clients of a published port get no answer {paths}", problems)
        if lost := _lost_pings(problems):
            raise _explain("packets do not pass between all nodes", lost)
        # Without a problem of its node, the cause may be our unusual task.
        if causes := [problem for problem in problems if problem.where in self._without_task]:
            raise _explain("a task with a published port does not start", causes)
        if results:
            entries = count_of(len({path.entry for path in results}), "node")
            targets = count_of(len({path.target for path in results}), "node")
            self._app.note(f" ✓ clients reached tasks on {targets} through the ports of {entries}")
        return not self._gaps

    def _try_on(self, machines: Iterable[Machine], step: Callable[[Machine], object]) -> None:
        """Run a step on machines, and record its errors as things that were not checked.

        They say nothing about the traffic.
        """
        self._gaps += [error.message for _, error in try_each(list(machines), step)]

    def _start_tasks(self) -> dict[str, int]:
        """Start a task on each machine; returns the published ports of those that run, by node."""
        manager = next((m for m in self._machines.values() if m.node.is_manager), None)
        if manager is None:
            self._gaps.append("a test of published ports needs an ssh login to a manager")
            return {}
        if len(self._machines) == 1 < sum(node.is_up for node in self._nodes.values()):
            self._gaps.append("a test of ports across nodes needs an ssh login to a second node")
        containers: dict[str, Json] = {}

        def prepare(machine: Machine) -> None:
            node_id = machine.node.node_id
            containers[node_id] = machine.request("prepare_task", node_id=node_id)

        self._try_on(self._machines.values(), prepare)
        if manager.node.node_id not in containers:  # then it would not remove the services
            return {}
        # A node that is drained or paused takes no task, but clients still come in through it.
        active = {ident: spec for ident, spec in containers.items() if self._nodes[ident].is_active}
        if not active:
            self._gaps.append("these nodes take no task, because they are drained or paused")
        try:
            ports = _create_services(manager, active)
            return {ident: ports[ident] for ident in self._wait_for_tasks(manager, ports)}
        except CliError as error:
            self._gaps.append(error.message)
            return {}

    def _wait_for_tasks(self, manager: Machine, node_ids: Collection[str]) -> list[str]:
        """Return the nodes whose tasks have started."""
        waiting = dict.fromkeys(node_ids, "")
        running: list[str] = []
        url = f"/tasks?{urlencode(encode_filters(label=[traffic.LABEL]))}"
        for answer in poll(self._app, partial(manager.call_api, "GET", url), _START_WITHIN):
            for task in decode(answer, list[ApiTask]):
                # A task of an earlier run may still be stopping.
                if task.node_id not in waiting or task.desired_state == "remove":
                    continue
                waiting[task.node_id] = task.error
                if task.status.state == "running":
                    running.append(task.node_id)
                    del waiting[task.node_id]
                elif task.status.state in ENDED:
                    self._give_up(manager, task.node_id, waiting.pop(task.node_id))
            if not waiting:
                break
        for node_id, error in waiting.items():
            self._give_up(manager, node_id, error or f"it needed over {_START_WITHIN:g} s")
        return running

    def _give_up(self, manager: Machine, node_id: str, reason: str) -> None:
        """Remove the service of a task that does not start, before it becomes a problem."""
        hostname = self._nodes[node_id].hostname
        self._without_task.add(hostname)
        self._gaps.append(f"a test task did not start on {hostname}: {reason}")
        manager.call_api("DELETE", f"/services/{traffic.service_name(node_id)}")

    def _visit(self, ports: Mapping[str, int]) -> dict[ClientPath, str]:
        """Connect through the nodes to these ports; return why each attempt failed, or ""."""
        paths = traffic.choose_paths([self._nodes[ident] for ident in self._machines], ports)
        results: dict[ClientPath, str] = {}

        def visit(machine: Machine) -> None:
            own = [path for path in paths if path.entry.id == machine.node.node_id]
            tasks = [(ports[path.target.id], path.target.id) for path in own]
            if tasks:
                reasons = machine.request("visit", tasks=tasks, within=_ANSWER_WITHIN)
                results.update(zip(own, reasons, strict=True))

        self._try_on(self._machines.values(), visit)
        return {path: results[path] for path in paths if path in results}

    def _find_problems(self, within: float) -> list[CheckResult]:
        """Run ``network doctor`` on the machines, again while pings are lost and time remains."""
        deadline = self._app.monotonic() + within
        targets = [
            CheckTarget(node.id, node.hostname, node.address)
            for node in self._nodes.values()
            if node.is_up
        ]
        reports: dict[str, NetworkReport] = {}

        def ask(machine: Machine) -> None:
            answer = machine.call_api("GET", CHECK_NETWORK.path)
            reports[machine.node.node_id] = decode(answer, CHECK_NETWORK.reply)

        while True:
            errors = try_each(list(self._machines.values()), ask)
            answering = [node._replace(asked=node.id in reports) for node in targets]
            findings = network_checks.evaluate_network_checks(answering, reports, {})
            problems = [finding for finding in findings if finding.result == network_checks.PROBLEM]
            if not _lost_pings(problems) or self._app.monotonic() >= deadline:
                self._gaps += [error.message for _, error in errors]
                return problems
            self._app.sleep(1.0)

    def _clean_up(self) -> None:
        machines = list(self._machines.values())
        # Each manager removes the services that it finds. If several did so at the same time, the
        # audit log would show failed removals.
        for together in (machines[:1], machines[1:]):
            for _, error in try_each(together, lambda machine: machine.request("clean_up")):
                self._app.warn(f"{traffic.NAME} stays until the next run: {error.message}")


def _create_services(manager: Machine, containers: Mapping[str, Json]) -> dict[str, int]:
    """Create a service for each node's container spec; returns their published ports."""
    services = decode(manager.call_api("GET", "/services"), list[ApiService])
    taken = {port.published_port for service in services for port in service.ports}
    ports = dict(zip(containers, traffic.free_ports(taken), strict=False))
    for node_id, port in ports.items():
        spec = traffic.service_spec(node_id, containers[node_id], port)
        manager.call_api("POST", "/services/create", spec)
    return ports


def _lost_pings(problems: Sequence[CheckResult]) -> list[CheckResult]:
    return [problem for problem in problems if problem.check in _PINGS]


def _explain(message: str, problems: Sequence[CheckResult]) -> ChecksFailed:
    """Build the error, with the problems that ``network doctor`` has found as its causes."""
    if not problems:
        return ChecksFailed(
            message,
            why="swarmlet network doctor finds no cause; a firewall may drop forwarded packets",
            advice="look for such a rule on these nodes: sudo nft list ruleset; sudo iptables -S",
        )
    shown = problems[:_MAX_CAUSES]
    fixes = dict.fromkeys(problem.fix for problem in shown)
    return ChecksFailed(
        message,
        why="; ".join(f"{problem.where}: {problem.detail}" for problem in shown),
        advice=f"{'; '.join(fixes)}. swarmlet network doctor says more",
    )
