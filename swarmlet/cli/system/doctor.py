"""``swarmlet doctor``: checks whether machines can be nodes, and whether nodes work well."""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import click
from msgspec import UNSET
from msgspec.structs import replace

from swarmlet import __version__
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.known_settings import removed_headers_note
from swarmlet.cli.common.options import FORMAT
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.problems import ProblemReport, fetch_problems, fetch_problems_or_doubt
from swarmlet.cli.common.table import TableRow, render_table
from swarmlet.cli.diagnostics import (
    COLUMNS,
    ChecksFailed,
    check_all_networks,
    check_network,
    list_check_targets,
    print_findings,
    query_nodes,
)
from swarmlet.cli.errors import BadValue
from swarmlet.cli.https.findings import PROXY_CHECK, ROUTES_CHECK, route_findings
from swarmlet.cli.notifications import describe_silence, receiver_fault
from swarmlet.client.api import DaemonUnreachable, RemoteError, SocketDenied, TlsAddress
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask, ask_if_supported
from swarmlet.config import DEFAULT_FILE, load
from swarmlet.errors import SwarmletError
from swarmlet.host.core import checks, network_checks
from swarmlet.host.core.checks import (
    CHECKS,
    NOTE,
    OK,
    PROBLEM,
    WARNING,
    CheckContext,
    HostCheckResult,
)
from swarmlet.host.core.network_checks import (
    NODE_CHECK_TIMEOUT,
    CheckResult,
    CheckTarget,
    QueryFailure,
)
from swarmlet.host.repair import FIXES
from swarmlet.model import older_texts
from swarmlet.model.api import notifications
from swarmlet.model.api.host_facts import HOST_FACTS, HostFacts
from swarmlet.model.api.network_checks import NetworkReport
from swarmlet.model.api.problems import ApiProblem
from swarmlet.model.api.risks import LIST_RISKS
from swarmlet.model.api.volumes import LIST_PROTECTION
from swarmlet.model.api_routes import Nothing, Reply, TypedRoute
from swarmlet.model.objects import NodeCause
from swarmlet.model.problems import ProblemKind
from swarmlet.model.risks import Risk
from swarmlet.runtime import clock, systemd
from swarmlet.runtime.plain_text import one_line

#: The checks of the whole cluster, for which all managers have the same result.
_CLUSTER_CHECKS: Final = frozenset({"autolock", "managers", "quorum", "roles"})

#: The check of the receivers of notifications, which has findings only if there are any.
_NOTIFICATIONS: Final = "notifications"

#: The check that shows the cluster's problems, and the checks that show some kinds in its place.
_PROBLEMS: Final = "problems"
_VOLUMES: Final = "volumes"
_CHECK_BY_KIND: Final[dict[str, str]] = {
    ProblemKind.CERTIFICATE_FAILED: ROUTES_CHECK,
    ProblemKind.PORT_TAKEN: "published-ports",
    ProblemKind.RECEIVER_FAILING: _NOTIFICATIONS,
    ProblemKind.ROUTE_FAILING: ROUTES_CHECK,
    ProblemKind.ROUTE_UNSERVED: ROUTES_CHECK,
    ProblemKind.VOLUME_DIFFERS: _VOLUMES,
    ProblemKind.VOLUME_UNPROTECTED: _VOLUMES,
}

#: The check for a manager whose state differs from the others', which the leader detects.
_STATE: Final = "state"

#: The check for missing protection. Its findings are notes, which change no exit status.
_RISKS: Final = "risks"

#: The checks that ask a manager, also without ``--cluster``.
_OF_MANAGERS: Final = frozenset({_PROBLEMS, _RISKS, _STATE, PROXY_CHECK, *_CHECK_BY_KIND.values()})

#: The checks that ``--cluster`` replaces with checks between pairs of nodes.
_BY_PAIRS: Final = frozenset({"firewall", "peers"})

#: Timeout in seconds for a ping, which detects a hung daemon before the much slower checks.
ALIVE_WITHIN: Final = 10.0

_OLDER_VERSION: Final = HostCheckResult(
    "daemon", WARNING, "swarmletd is an older version, which has fewer checks", "upgrade this node"
)

#: The check for a second machine with a node's identity, which the leader detects.
_IDENTITY: Final = "identity"

#: Above the number of checks of one machine, the table omits those that passed.
SHOWN: Final = len(CHECKS)

_WHERE, _CHECK, _RESULT, _DETAIL, _FIX = COLUMNS


@click.command(
    epilog=example(
        "sudo swarmlet doctor",
        "sudo swarmlet doctor --fix ip-forward",
        "swarmlet doctor --cluster --format json",
    )
)
@click.option(
    "--cluster", is_flag=True, help="Check all nodes and their connections (on a manager)."
)
@click.option(
    "--fix", "mend", multiple=True, metavar="NAME", help="Fix what this check found here."
)
@click.option("--only", multiple=True, metavar="NAME", help="Run only this check; repeatable.")
@FORMAT
@pass_app
def doctor(app: App, *, cluster: bool, mend: tuple[str, ...], only: tuple[str, ...]) -> None:
    """Check whether this machine is ready to be a node, or works well as one.

    You can run it before init or join, and at any time afterwards. Without --fix it changes
    nothing. The exit status is 1 if there is a problem.
    """
    if cluster and mend:
        raise BadValue(
            "--fix and --cluster cannot be used together: --fix changes only this machine",
            advice="run swarmlet doctor --fix NAME on the machine that has the problem; "
            "swarmlet network doctor --fix repairs the networks of all nodes",
        )
    if mend and not isinstance(app.path, Path):
        raise BadValue(
            f"--fix changes only this machine, but commands go to {app.path}",
            advice="run it on that machine; for this machine: swarmlet --context default doctor "
            "--fix NAME",
        )
    listed = ProblemReport()
    if cluster:
        listed = fetch_problems_or_doubt(app)
        findings = _check_cluster(app, only, listed)
    elif set(only) == {_RISKS} and not mend:
        # status sends everybody here, and only an admin may read the facts about a host.
        findings = list(_risk_findings(ask_if_supported(app.client, LIST_RISKS, Nothing()) or []))
    else:
        findings = _check_local(app, mend, _validate_checks(only, [*CHECKS, *_OF_MANAGERS]))
        wanted = set() if mend else _OF_MANAGERS.intersection(only or _OF_MANAGERS)
        if wanted:
            with suppress(SwarmletError):  # needs a manager; other checks report a silent daemon
                listed = fetch_problems(app)
        findings += [f for f in _manager_findings(app, listed, wanted) if f.check in wanted]
    print_findings(app, findings, SHOWN, lambda rows: _draw_table(app, rows, findings))
    if listed.found and not only:
        app.note(f"swarmlet status lists the cluster's {count_of(len(listed.found), 'problem')}.")
    results = [finding.result for finding in findings]
    summary = checks.summarize_results(results)
    if PROBLEM in results:
        raise ChecksFailed(summary, advice="the lines above say what to do")
    end = "" if mend else " Nothing was changed."
    app.note(f"{count_of(len(findings), 'check')}, {summary}.{end}")


def _validate_checks(names: Sequence[str], available: Collection[str] = CHECKS) -> Sequence[str]:
    """Return the names of checks. Raises BadValue for an unknown one."""
    for name in names:
        if name not in available:
            raise BadValue(
                f"there is no check {name}", advice=f"the checks are {', '.join(available)}"
            )
    return names


def check_hosts(app: App) -> Sequence[CheckResult]:
    """Run all checks: of all nodes on a manager, and otherwise of this node."""
    if get_info(app.client).swarm.control_available:
        return _check_cluster(app, (), fetch_problems_or_doubt(app))
    return [*_check_local(app, (), ()), *check_all_networks(app)]


# --- this machine --------------------------------------------------------------------------------


def _check_local(app: App, to_fix: Sequence[str], selected: Sequence[str]) -> list[CheckResult]:
    facts = _fetch_facts(app)
    if to_fix:
        _apply_fixes(app, to_fix, _run_checks(facts))
        facts = _fetch_facts(app)
    return [CheckResult(facts.hostname, *verdict) for verdict in _run_checks(facts, selected)]


def check_this_machine(app: App) -> tuple[HostFacts, list[HostCheckResult]]:
    """Return the facts about this machine, and the results of its checks."""
    facts = _fetch_facts(app)
    return facts, _run_checks(facts)


def _run_checks(facts: HostFacts, selected: Collection[str] = ()) -> list[HostCheckResult]:
    program = str(systemd.program_path())
    return checks.run_checks(
        CheckContext(facts, clock.wall_clock(), __version__, program), selected
    )


def _fetch_facts(app: App) -> HostFacts:
    """Fetch the facts about the host from the daemon, or collect them here if it cannot answer."""
    try:
        app.client_with_timeout(timeout=ALIVE_WITHIN).node_id()
        return ask(app.client_with_timeout(timeout=NODE_CHECK_TIMEOUT), HOST_FACTS)
    except SocketDenied:
        return _collect_facts()
    except DaemonUnreachable:
        if isinstance(app.path, TlsAddress):
            raise
        return replace(_collect_facts(), daemon="")
    except RemoteError as error:
        if error.status != 404:
            raise
        return replace(_collect_facts(), daemon="older")  # it lacks the route


def _collect_facts() -> HostFacts:
    import trio  # noqa: PLC0415 - a daemon that answers gathers the facts itself

    from swarmlet.host import probe  # noqa: PLC0415 - it loads a node's code and libraries

    return trio.run(probe.gather_facts_offline, load({}, os.environ, DEFAULT_FILE).config)


def _apply_fixes(app: App, names: Sequence[str], results: Sequence[HostCheckResult]) -> None:
    passing = {verdict.check for verdict in results if verdict.result == OK}
    for name in _validate_checks(names):
        if name not in FIXES:
            raise BadValue(
                f"--fix cannot fix {name}",
                why="other programs may depend on it",
                advice=f"follow the advice of the check; --fix works for {', '.join(FIXES)}",
            )
    for name in names:
        app.note(f"{name}: {'nothing to fix' if name in passing else FIXES[name]()}")


# --- all nodes -----------------------------------------------------------------------------------


def _check_cluster(app: App, selected: Sequence[str], listed: ProblemReport) -> list[CheckResult]:
    """Run the checks of the cluster, of each node, of the networks and of the volumes."""
    nodes = list_check_targets(app)
    up = [node for node in nodes if node.up]
    replies, failures = query_nodes(app, up, lambda node: _query_node(app, node))
    facts: dict[str, HostFacts] = {}
    networks: dict[str, NetworkReport] = {}
    for node_id, (host, network) in replies.items():
        if host is not None:
            facts[node_id] = host
        if isinstance(network, QueryFailure):
            failures[node_id] = network
        else:
            networks[node_id] = network

    findings: list[CheckResult] = []
    # All managers have the same result for these checks, so only the one that answers runs them.
    if own_facts := facts.get(app.client.node_id()):
        findings += (CheckResult("cluster", *v) for v in _run_checks(own_facts, _CLUSTER_CHECKS))
        # A locked manager looks switched off, and the advice must not be to remove it.
        if own_facts.member.autolock:
            nodes = [node._replace(may_be_locked=node.manager) for node in nodes]
    findings += _node_findings(nodes, facts)
    for node in up:
        # Without this line, a node that has no host checks would look as if it had passed them.
        if node.id in replies and node.id not in facts:
            findings.append(CheckResult(node.name, *_OLDER_VERSION))
    findings += network_checks.evaluate_network_checks(nodes, networks, failures)
    findings += _manager_findings(app, listed, _OF_MANAGERS, cluster=True)

    # The checks of the networks are known only by their findings, so names are validated last.
    found = (finding.check for finding in findings)
    available = dict.fromkeys([*CHECKS, _IDENTITY, *sorted(_OF_MANAGERS), *found])
    check_names = _validate_checks(selected, available) or available
    return [finding for finding in findings if finding.check in check_names]


def _node_findings(
    nodes: Sequence[CheckTarget], facts: Mapping[str, HostFacts]
) -> Iterator[CheckResult]:
    for node in sorted(nodes, key=lambda node: (node.name, node.id)):
        if node.copied:
            fix = "on that machine, run sudo swarmlet leave --force, then join again"
            yield CheckResult(node.name, _IDENTITY, NOTE, node.copied, fix)
        if node.id in facts:
            names = CHECKS.keys() - _CLUSTER_CHECKS - _BY_PAIRS
            for verdict in _run_checks(facts[node.id], names):
                fix = verdict.fix and f"on {node.name}, {verdict.fix}"
                yield CheckResult(node.name, verdict.check, verdict.result, verdict.detail, fix)


def _is_state_differing(problem: ApiProblem) -> bool:
    """Whether the problem is a manager whose state differs from that of the others."""
    if problem.node_cause is UNSET:
        return older_texts.node_cause(problem.reason, is_ready=True) == NodeCause.STATE_DIFFERS
    return problem.node_cause == NodeCause.STATE_DIFFERS


def _manager_findings(
    app: App, listed: ProblemReport, wanted: Collection[str], *, cluster: bool = False
) -> Iterator[CheckResult]:
    """The cluster's list of problems, and what else a manager knows of its features."""
    for problem in listed.found:
        check = _CHECK_BY_KIND.get(problem.kind, _PROBLEMS)
        if _is_state_differing(problem):
            check = _STATE
        is_severe = problem.severity in {"outage", "degraded"}
        is_unserved = problem.kind == ProblemKind.ROUTE_UNSERVED  # 0.3 sends no severity
        result = PROBLEM if is_severe or is_unserved else WARNING
        yield CheckResult(
            "cluster", check, result, f"{problem.title}; {problem.reason}", problem.advice
        )
    if listed.doubt:
        yield CheckResult("cluster", _PROBLEMS, WARNING, f"not all was checked: {listed.doubt}")
    if _VOLUMES in wanted:
        yield from _volume_findings(app)
    if PROXY_CHECK in wanted or ROUTES_CHECK in wanted:
        yield from route_findings(app, listed, cluster=cluster)
        for line in removed_headers_note(app):
            yield CheckResult("cluster", PROXY_CHECK, NOTE, line)
    if _NOTIFICATIONS in wanted:
        yield from _notification_findings(app)
    if _RISKS in wanted:
        yield from _risk_findings(_ask_optional(app, LIST_RISKS) or [])


def _ask_optional(app: App, route: TypedRoute[Nothing, Reply]) -> Reply | None:
    """Send an API request, and return its reply, or None on any error.

    Errors are expected from an older daemon, from a worker, and for a caller who is no admin.
    """
    client = app.client_with_timeout(timeout=ALIVE_WITHIN)
    with suppress(SwarmletError), closing(client):
        return ask(client, route)
    return None


def _notification_findings(app: App) -> Iterator[CheckResult]:
    status = _ask_optional(app, notifications.SHOW) or notifications.Notifications()
    for receiver in status.receivers:
        fault = receiver_fault(status, receiver)
        fix = f"swarmlet notify test {receiver.name} tries it again" if receiver.error else ""
        detail = f"{receiver.name}: {fault or 'no failure'}"
        yield CheckResult("cluster", _NOTIFICATIONS, NOTE if fault else OK, detail, fix)
    for silence in status.silences:
        yield CheckResult("cluster", _NOTIFICATIONS, OK, describe_silence(silence))


def _risk_findings(risks: list[Risk]) -> Iterator[CheckResult]:
    for risk in risks:
        if risk.is_accepted:
            yield CheckResult("cluster", _RISKS, NOTE, f"{risk.kind}, accepted: {risk.title}")
        else:
            fix = f"{risk.advice}; or: {risk.acceptance}" if risk.acceptance else risk.advice
            yield CheckResult("cluster", _RISKS, NOTE, f"{risk.kind}: {risk.title}", fix)


def _volume_findings(app: App) -> Iterator[CheckResult]:
    """Report the protected volumes. The others are on the list of problems."""
    for group in _ask_optional(app, LIST_PROTECTION) or ():
        if group.node and not group.problems:
            detail = f"{' + '.join(group.names)}: {group.at_risk}"
            yield CheckResult(group.node, _VOLUMES, OK, detail)


def _query_node(
    app: App, node: CheckTarget
) -> tuple[HostFacts | None, NetworkReport | QueryFailure]:
    """Fetch a node's host facts (None from an older node) and its network report or failure."""
    client = app.client_with_timeout(timeout=NODE_CHECK_TIMEOUT)
    facts = None
    try:
        facts = ask(client, HOST_FACTS.on_node(node.id))
    except RemoteError as error:
        if error.status not in {403, 404}:
            raise
    try:
        return facts, check_network(app, node.id)
    except SwarmletError as error:
        if facts is None and isinstance(error, RemoteError) and error.status == 403:
            raise  # an older node refuses only the first request
        return facts, QueryFailure(error.message, error.advice)


def _draw_table(app: App, rows: Sequence[TableRow], findings: Sequence[CheckResult]) -> None:
    """Print a line for each check, and its fix below it: fixes are too long for a column."""
    where = [_WHERE] if len({finding.where for finding in findings}) > 1 else []
    lines = render_table(
        (_RESULT, *where, _CHECK, _DETAIL), rows, width=None, color=app.uses_color()
    )
    if rows:
        app.out(lines[0])
    for line, row in zip(lines[1:], rows, strict=True):
        app.out(line)
        if row["Fix"]:
            app.out(f"          fix: {one_line(row['Fix'])}")
