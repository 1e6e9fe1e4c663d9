"""``swarmlet status``: the cluster's problems, with an exit status for monitors, and its risks."""

from typing import Final

import click
import msgspec

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.options import FORMAT, STACK
from swarmlet.cli.common.output import count_of, print_objects
from swarmlet.cli.common.problems import ProblemReport, fetch_problems
from swarmlet.cli.common.risks import change_accepted, print_risks, undo_command
from swarmlet.cli.common.services import list_stopped_services
from swarmlet.cli.errors import BadValue, DidNotConverge, UsageError
from swarmlet.client.system import get_info
from swarmlet.errors import FailedPrecondition, NoQuorum, Unavailable
from swarmlet.model import capabilities, rehearsal
from swarmlet.model.access import stack_patterns
from swarmlet.model.paths import name_first
from swarmlet.model.problems import ProblemKind
from swarmlet.model.risks import RiskKind

#: The most stopped services that are named.
_NAMED: Final = 10

_RISK: Final = click.Choice([kind.value for kind in RiskKind])


@click.command(
    epilog=example(
        "swarmlet status",
        "swarmlet status --format json",
        "swarmlet status --accept one-disk --stack staging",
    )
)
@click.option(
    "--accept",
    multiple=True,
    type=_RISK,
    metavar="RISK",
    help="Stop showing this risk, for everybody and for good; repeatable.",
)
@click.option("--unaccept", multiple=True, type=_RISK, metavar="RISK", help="Show this risk again.")
@click.option(
    "--stack",
    "stacks",
    multiple=True,
    type=STACK,
    metavar="STACK",
    help="Accept or show the risk only for this stack, or a pattern such as 'pr-*'; repeatable.",
)
@FORMAT
@pass_app
def status(
    app: App, accept: tuple[str, ...], unaccept: tuple[str, ...], stacks: tuple[str, ...]
) -> None:
    """List all problems of the cluster, the worst first. It needs a manager.

    The exit status is 0 without a problem, 9 with any, 5 without a quorum, and 6 if not everything
    could be checked. A deployer sees the problems of the nodes and of its own stacks.

    One line on stderr names the risks: protection that is missing, such as backups. They change no
    exit status, and swarmlet doctor --only risks explains them.

    For one stack or service: swarmlet stack ps STACK, or swarmlet service why SERVICE.
    """
    if accept or unaccept:
        _accept(app, accept, unaccept, stacks)
        return
    if stacks:
        raise UsageError(
            "--stack has no effect without --accept or --unaccept",
            advice=f"for the state of that stack: swarmlet stack ps {stacks[0]}",
        )
    is_older = manager_lacks(app, capabilities.PROBLEM_SEVERITIES)
    report = fetch_problems(app, is_older=is_older)
    if (
        not (app.quiet or is_older or report.lacks_leader)
        and get_info(app.client).swarm.is_rehearsal
    ):
        app.note(rehearsal.NOTICE)
    _print(app, report)
    if app.style == "table" and not (app.quiet or is_older or report.doubt):
        # No problem: it was no different before the upgrade, and a monitor must not alarm.
        for line in _stopped_note(app, report):
            app.out(line)
        print_risks(app)
    if report.doubt:
        app.warn(f"this list may be old or incomplete: {report.doubt}")
    if is_older:
        app.warn("this manager runs swarmlet 0.3, which looks for fewer kinds of problems")
    if report.lacks_leader:
        raise click.exceptions.Exit(NoQuorum.exit_status)
    if report.found or report.doubt:
        raise click.exceptions.Exit((DidNotConverge if report.found else Unavailable).exit_status)


def _accept(
    app: App, accept: tuple[str, ...], unaccept: tuple[str, ...], stacks: tuple[str, ...]
) -> None:
    if both := set(accept) & set(unaccept):
        raise BadValue(
            f"--accept and --unaccept both name {min(both)}", advice="give only one of them"
        )
    if stacks:
        _check_stacks(app, (*accept, *unaccept), stacks)
    selectors = stacks or ("",)
    change_accepted(app, accept, unaccept, selectors)
    for selector in selectors:
        scope = selector or "the whole cluster"
        for kind in accept:
            app.note(
                f"{kind} is accepted for {scope}, also for what you deploy there later; "
                f"to undo that: {undo_command(kind, selector)}"
            )
        for kind in unaccept:
            app.note(f"{kind} is shown again for {scope}, whenever it applies")


def _check_stacks(app: App, kinds: tuple[str, ...], stacks: tuple[str, ...]) -> None:
    """Refuse ``--stack`` if a risk concerns the whole cluster, or the manager is too old."""
    for selector in stacks:
        stack_patterns.require_selector(selector)
    for kind in kinds:
        if not RiskKind(kind).concerns_stacks:
            raise BadValue(f"{kind} is a risk of the whole cluster", advice="leave out --stack")
    if manager_lacks(app, capabilities.RISKS_OF_STACKS):
        raise FailedPrecondition(
            "this manager has an older release, which cannot accept a risk for one stack",
            advice="run swarmlet upgrade first",
        )


def _stopped_note(app: App, report: ProblemReport) -> list[str]:
    """Lines that name the stopped services, so that none is forgotten."""
    held = {p.service for p in report.found if p.kind == ProblemKind.RECOVERY_UNFINISHED}
    stopped = [each for each in list_stopped_services(app) if each.spec.name not in held]
    if report.has(ProblemKind.RECOVERY_UNFINISHED, "cluster"):  # it holds them all
        return []
    lines = []
    if names := [service.spec.name for service in stopped if service.waits_for_job]:
        lines.append(f"Stopped until a job ends: {name_first(names, _NAMED)} (swarmlet work ls)")
    if names := [service.spec.name for service in stopped if not service.waits_for_job]:
        lines.append(f"Stopped on purpose: {name_first(names, _NAMED)} (swarmlet start NAME)")
    return lines


def _print(app: App, report: ProblemReport) -> None:
    if app.quiet:
        for problem in report.found:
            app.out(problem.id)
    elif app.style != "table":
        print_objects(app, msgspec.to_builtins(report.found))
    elif report.found:
        for line in (count_of(len(report.found), "problem"), *report.lines(app)):
            app.out(line)
    elif not report.doubt:
        app.out("No problems.")
