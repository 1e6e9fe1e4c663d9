"""``network plan`` and ``network doctor``: show the forwarding plan, and check it on the nodes."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Final, TypeVar

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT
from swarmlet.cli.common.output import print_object
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.errors import CliError
from swarmlet.client.api import RemoteError
from swarmlet.client.objects import list_objects
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask, ask_for_json, decode
from swarmlet.errors import SwarmletError
from swarmlet.host.core import checks, network_checks
from swarmlet.host.core.network_checks import (
    NODE_CHECK_TIMEOUT,
    CheckResult,
    CheckTarget,
    QueryFailure,
)
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.api.network_checks import (
    CHECK_NETWORK,
    NETWORK_PLAN,
    REPAIR_NETWORK,
    NetworkCheckQuery,
    NetworkReport,
    PeerReport,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.objects import NodeCause
from swarmlet.runtime.plain_text import one_line

T = TypeVar("T")

COLUMNS: Final = (
    Column("WHERE", "Where"),
    Column("CHECK", "Check"),
    Column("RESULT", "Result"),
    Column("DETAIL", "Detail"),
    Column("FIX", "Fix"),
)

#: The number of nodes queried concurrently. Each probes all others, and answers their probes.
AT_ONCE: Final = 32

#: Above this many checks, the table omits those that passed.
SHOWN: Final = 100


class ChecksFailed(CliError):
    """A check found a problem, which the printed report names."""


@click.command(
    epilog=example("swarmlet network plan", "swarmlet network plan --format json | jq .Plan.links")
)
@FORMAT
@pass_app
def plan(app: App) -> None:
    """Show the forwarding plan of this node: devices, routes, rules and backends."""
    answer = ask_for_json(app.client, NETWORK_PLAN, Nothing())
    response = decode(answer, NETWORK_PLAN.reply)
    if response.failure:
        app.warn(f"the kernel does not match this plan yet: {response.failure}")
    if app.style != "table":
        print_object(app, answer)
        return
    for line in response.text.splitlines():
        app.out(one_line(line))


@click.command(epilog=example("swarmlet network doctor", "swarmlet network doctor --fix"))
@click.option("--fix", is_flag=True, help="Repair all differences on the nodes.")
@FORMAT
@pass_app
def doctor(app: App, *, fix: bool) -> None:
    """Check that nodes forward packets as planned, and that they reach each other.

    A manager checks all nodes and all connections between them. A worker checks itself and its own
    connections.
    """
    findings = check_all_networks(app, fix=fix)
    app.no_trunc = True
    print_findings(app, findings, SHOWN, partial(print_table, app, COLUMNS))
    if any(finding.result == network_checks.PROBLEM for finding in findings):
        problems = network_checks.format_problem_count(findings)
        raise ChecksFailed(problems, advice="the last column says what to do")
    app.note(f"{len(findings)} checks, {checks.summarize_results([f.result for f in findings])}.")


def check_all_networks(app: App, *, fix: bool = False) -> Sequence[CheckResult]:
    """Check the networks of all nodes on a manager, and only this node's on a worker."""
    info = get_info(app.client)
    if info.swarm.control_available:
        return check_networks(app, list_check_targets(app), fix=fix)
    own_id, address = info.swarm.node_id, info.swarm.node_addr
    report = check_network(app, fix=fix)
    nodes = [CheckTarget(own_id, info.name, address), *map(_peer, report.peers)]
    return network_checks.evaluate_network_checks(nodes, {own_id: report}, {}, fixed=fix)


def check_networks(
    app: App, nodes: Sequence[CheckTarget], *, fix: bool = False
) -> Sequence[CheckResult]:
    """Check the networks of these nodes and the connections between them. Needs a manager."""
    up = [node for node in nodes if node.up]
    reports, failures = query_nodes(app, up, lambda node: check_network(app, node.id, fix=fix))
    return network_checks.evaluate_network_checks(nodes, reports, failures, fixed=fix)


def list_check_targets(app: App) -> list[CheckTarget]:
    """Fetch all nodes of the cluster as targets for checks. Needs a manager."""
    return [_node(node) for node in list_objects(app.client, NODES)]


def _node(node: ApiNode) -> CheckTarget:
    status = node.status
    return CheckTarget(
        node.id,
        node.name,
        status.addr,
        up=status.state != "down",
        heard=status.state == "ready" or node.cause == NodeCause.HEARD_BY_OTHERS,
        manager=node.spec.role == "manager",
        copied=status.message if node.cause == NodeCause.COPIED else "",
    )


def _peer(peer: PeerReport) -> CheckTarget:
    return CheckTarget(peer.node_id, peer.hostname or peer.node_id, asked=False)


def check_network(app: App, node: str = "", *, fix: bool = False) -> NetworkReport:
    """Run the network checks on one node, by default the daemon's own; return its report."""
    client = app.client_with_timeout(timeout=NODE_CHECK_TIMEOUT)
    return ask(client, REPAIR_NETWORK if fix else CHECK_NETWORK, NetworkCheckQuery(node))


def query_nodes(
    app: App,
    nodes: Sequence[CheckTarget],
    query: Callable[[CheckTarget], T],
    *,
    done: str = "checked",
) -> tuple[dict[str, T], dict[str, QueryFailure]]:
    """Call ``query`` for all nodes concurrently; return the replies and the failures by node ID.

    Prints the progress. It uses daemon threads, so that ^C does not wait for an unresponsive node.
    Raises RemoteError if every request is refused, as those of a viewer or a deployer are.
    """
    todo, replies = SimpleQueue[CheckTarget](), SimpleQueue[tuple[CheckTarget, T | Exception]]()

    def run() -> None:
        with suppress(Empty):
            while True:
                node = todo.get_nowait()
                try:
                    replies.put((node, query(node)))
                except Exception as exc:  # noqa: BLE001 - raised again in the main thread
                    replies.put((node, exc))

    for node in nodes:
        todo.put(node)
    for _ in nodes[:AT_ONCE]:
        Thread(target=run, daemon=True).start()
    return _collect(app, (replies.get() for _ in nodes), len(nodes), done)


def _collect(
    app: App, answers: Iterable[tuple[CheckTarget, T | Exception]], count: int, done: str
) -> tuple[dict[str, T], dict[str, QueryFailure]]:
    """Separate the replies of nodes from their failures, and print the progress."""
    reports: dict[str, T] = {}
    failures: dict[str, QueryFailure] = {}
    refusals: list[RemoteError] = []
    for number, (node, answer) in enumerate(answers, 1):
        if isinstance(answer, SwarmletError):
            failures[node.id] = QueryFailure(answer.message, answer.advice)
        elif isinstance(answer, Exception):
            raise answer
        else:
            reports[node.id] = answer
        if isinstance(answer, RemoteError) and answer.status == 403:
            refusals.append(answer)
        else:
            app.note(one_line(f"{done} {node.name} ({number} of {count})"))
    if refusals and len(refusals) == count:
        raise refusals[0]
    return reports, failures


def print_findings(
    app: App,
    findings: Sequence[CheckResult],
    limit: int,
    draw: Callable[[list[TableRow]], None],
) -> None:
    """Print check results. A table of more than ``limit`` rows omits the passed checks."""
    rows: list[TableRow] = [{c.field: x for c, x in zip(COLUMNS, f, strict=True)} for f in findings]
    if app.style != "table":
        print_table(app, COLUMNS, rows)
        return
    visible = [row for row in rows if len(rows) <= limit or row["Result"] != network_checks.OK]
    draw(visible)
    if hidden := len(rows) - len(visible):
        app.note(f"{hidden} more checks are ok; --format json shows them")
