"""``stack rollback``: asks the cluster to return a stack to an earlier version, and follows it."""

from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.loose_journals import warn_of_journals_of_stack
from swarmlet.cli.common.options import DETACH, HUSH, STACK, TIMEOUT, YES, F
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.services import advised_command, list_stack_services
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge, NoSuchObject, UnsupportedCommand
from swarmlet.cli.https.route import print_urls
from swarmlet.cli.service.wait import CrashLogs
from swarmlet.cli.stacks import withdrawn
from swarmlet.cli.stacks.failed_log import print_failed_log
from swarmlet.cli.stacks.history import no_history, read_history
from swarmlet.cli.stacks.points import describe_loss
from swarmlet.cli.stacks.stored_dotenv import stored_variables
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.typed import ask, find
from swarmlet.display.changes import OPEN_STATES, names_only, summarize_fields
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.stacks import (
    ROLL_BACK,
    SHOW_DEPLOYMENT,
    STACK_HISTORY,
    DeploymentProgress,
    DeploymentReport,
    HistoryEntry,
    RollbackBody,
    RollbackPlan,
    ServiceStep,
)
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.https.routes import PREFIX as ROUTE_PREFIX
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.origins import has_read_stored_dotenv
from swarmlet.model.stack_dialect import failed_rollback_advice, stack_command
from swarmlet.runtime.clock import format_time
from swarmlet.runtime.private_values import without_values

LIMITS: Final = "data and finished jobs are not rolled back"

#: What happens to a service, for each action of a plan.
_ACTIONS: Final[dict[str, str]] = {
    Action.UPDATE: "rolled back",
    Action.CREATE: "created again",
    Action.REMOVE: "removed",
    Action.STOP_JOB: "kept from starting further tasks",
}

_OPTIONS: Final = (
    click.option(
        "--to",
        type=click.IntRange(min=1),
        metavar="VERSION",
        help="Version to return to, from the history. Default: the last good one that differs.",
    ),
    click.option(
        "--with-data",
        is_flag=True,
        help="Return the volumes too, to the moment before the deployment. Asks first.",
    ),
    YES,
    click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing."),
    click.option("--diff", is_flag=True, help="Like --dry-run, with each field that would change."),
    HUSH,
    DETACH,
    TIMEOUT,
)


class RollbackOptions(TypedDict):
    dry_run: bool
    diff: bool
    detach: bool
    with_data: bool
    yes: bool


def rollback_options(command: F) -> F:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@click.command(
    epilog=example(
        "swarmlet stack rollback shop",
        "swarmlet stack rollback --to 12 --diff shop",
    )
)
@click.argument("stack", type=STACK)
@rollback_options
@pass_app
def rollback(
    app: App, /, stack: str, to: int | None, timeout: str, **how: Unpack[RollbackOptions]
) -> None:
    """Return all services of STACK to an earlier version, with its images, secrets and configs.

    Without --with-data, the data in volumes and the work of jobs are not undone.
    """
    roll_back(app, stack, to, timeout, how)


def roll_back(app: App, stack: str, to: int | None, timeout: str, how: RollbackOptions) -> None:
    """Roll a stack back, or only show the steps, as the options say. Raises SwarmletError."""
    limit = parse_timeout(timeout)
    dry = how["dry_run"] or how["diff"]
    # Before the question: a journal is neither in the point nor in the data that is set aside.
    warn_of_journals_of_stack(app, stack)
    # A pipeline's log has more readers than the cluster's .env.
    app.private_variables = stored_variables(stack, read_turns(app, stack))
    hides_values = has_read_stored_dotenv(entry.origin for entry in read_history(app, stack))
    with if_route_is_unknown(no_history()):
        if how["with_data"]:
            plan = _request_with_data(app, stack, to, dry=dry, assume_yes=how["yes"])
        else:
            plan = request(app, stack, to, dry_run=dry)
    target = plan.returns_to
    _print_warnings(app, plan)
    _warn_of_other_meaning(app, stack, plan)
    _warn_of_replaced_secrets(app, stack, plan)
    limits = describe_jobs(plan) or LIMITS
    if plan.point:
        limits = f"with the data of {format_time(plan.point.at)} in {', '.join(plan.point.volumes)}"
    elif plan.was_under_way:
        limits = "with its data"
    if not (plan.id or plan.point or any(map(_effect_of, plan.steps))):
        app.note(f"{stack}: its services are as in version {target} already; {limits}")
        app.note(f"for other versions: {advised_command(app, stack, 'history')}")
        return
    _print_steps(app, plan, dry=dry, fields=how["diff"], hides_values=hides_values)
    if plan.obstacles:
        raise FailedPrecondition(
            f"stack {stack} cannot return to version {target}: {'; '.join(plan.obstacles)}"
        )
    if dry or how["detach"]:
        app.note(f"{stack} {'would return' if dry else 'returns'} to version {target}; {limits}")
        return
    outcome = follow(app, stack, plan.id, timeout=limit, plan=None if how["with_data"] else plan)
    _print_returned_data(app, stack, outcome)
    if outcome.state in OPEN_STATES:
        app.note(f"{stack} returns to version {target} when its stopped services start; {limits}")
        app.note(f"to start them: {advised_command(app, stack, 'start')}")
        return
    if outcome.state != DeploymentState.SUCCEEDED:
        print_failed_log(app, outcome.failed_service or "", outcome.started_at)
        raise _failure(app, stack, plan, outcome)
    if any(map(_may_change_routes, plan.steps)):
        print_urls(app, stack=stack)
    app.note(f"{stack} is back at version {target}; {limits}")


def _failure(
    app: App, stack: str, plan: RollbackPlan, outcome: DeploymentProgress
) -> DidNotConverge:
    """The error for a failed or superseded rollback, with the command to run next."""
    specs = [service.spec for service in list_stack_services(app, stack)]
    why = outcome.message or "somebody else changed the stack meanwhile"
    if left := sorted({*plan.services(Action.REMOVE)} & {spec.name for spec in specs}):
        why += f"; not removed: {', '.join(left)}"
    advice = "; ".join(stack_command(stack, specs, verb) for verb in ("ps", "history"))
    if outcome.failed_service:
        advice = failed_rollback_advice(stack, specs)
    return DidNotConverge(
        f"{stack} did not return to version {plan.returns_to}", why=why, advice=advice
    )


def _request_with_data(
    app: App, stack: str, to: int | None, *, dry: bool, assume_yes: bool
) -> RollbackPlan:
    """Say which writes a rollback with data takes away, ask, and begin exactly that rollback."""
    body = RollbackBody(to=to, dry_run=True, with_data=True)
    plan = ask(app.client, ROLL_BACK, body, name=stack)
    if plan.was_under_way:
        return plan
    if plan.point is None:  # that manager ignores the field, and would return only the program
        raise UnsupportedCommand(
            "this manager's release of swarmlet cannot return the data of a stack",
            advice="upgrade swarmlet on all nodes",
        )
    for name, reason in plan.point.missing.items():
        app.warn(f"{name} keeps its present data: {reason}")
    loss = describe_loss(stack, plan.point)
    if dry or assume_yes:
        app.note(loss)
    if dry or plan.obstacles:
        return plan
    app.confirm(loss, assume_yes=assume_yes)
    body = RollbackBody(to=plan.returns_to, with_data=True, confirmed=plan.point)
    return ask(app.client, ROLL_BACK, body, name=stack)


def _print_returned_data(app: App, stack: str, outcome: DeploymentReport) -> None:
    for line in outcome.returned_data:
        app.note(line)
    if outcome.returned_data:
        # A service that ran between two restores would leave rows without their uploads.
        app.note(
            f"to get the replaced data back: {advised_command(app, stack, 'stop')}; "
            "for each volume, swarmlet volume restore VOLUME --from ASIDE; "
            "then deploy the version that has written it"
        )


def _print_warnings(app: App, plan: RollbackPlan) -> None:
    """Print the manager's warnings, whose images and volumes may be named by stored variables."""
    # A value that a service's name shows is no secret, and to replace it would garble that name.
    public = " ".join(step.service for step in plan.steps).lower()
    private = {
        name: value for name, value in app.private_variables.items() if value.lower() not in public
    }
    for warning in plan.warnings:
        app.warn(without_values(warning, private))


def _may_change_routes(step: ServiceStep) -> bool:
    paths = (field.path for field in step.differences)
    return step.action == Action.CREATE or any(ROUTE_PREFIX in path for path in paths)


def _warn_of_other_meaning(app: App, stack: str, plan: RollbackPlan) -> None:
    """Warn if a rollback switches ``--as-compose`` on or off for later deployments.

    The label that remembers the option is rolled back with its services.
    """
    steps = (step for step in plan.steps if step.action == Action.UPDATE)
    for difference in (field for step in steps for field in step.differences):
        if difference.path == f"Labels.{AS_COMPOSE_LABEL}":
            how = "with" if difference.after else "without"
            app.warn(
                f"version {plan.returns_to} of {stack} was deployed {how} --as-compose, and later "
                "deployments read its files in that way too, unless you say otherwise"
            )
            return


def _warn_of_replaced_secrets(app: App, stack: str, plan: RollbackPlan) -> None:
    """Warn as a deployment does: the earlier content may have leaked."""
    swaps = withdrawn.secret_swaps(plan.steps, stack)
    history = list_deployments(app, stack) if swaps else []
    for swap in swaps:
        if replacement := withdrawn.replaced_by(swap, history):
            app.warn(f"{withdrawn.warning_of_return('this rollback', replacement)}: {swap.new}")


def request(app: App, stack: str, version: int | None, *, dry_run: bool) -> RollbackPlan:
    return ask(app.client, ROLL_BACK, RollbackBody(to=version, dry_run=dry_run), name=stack)


def list_deployments(app: App, stack: str) -> list[HistoryEntry]:
    """Fetch the history of a stack, the newest first."""
    return ask(app.client, STACK_HISTORY, name=stack)


def find_deployment(app: App, stack: str, deployment_id: str) -> DeploymentProgress | None:
    return find(app.client, SHOW_DEPLOYMENT, name=stack, id=deployment_id)


def describe_jobs(plan: RollbackPlan) -> str:
    """Return the notice that a rollback does not undo its jobs; "" if the plan has none."""
    jobs = plan.services(Action.SKIP_JOB, Action.STOP_JOB)
    return f"{LIMITS}, so the work of {', '.join(jobs)} stays" if jobs else ""


def _effect_of(step: ServiceStep) -> str:
    """Describe what a step of a rollback does to its service; "" if it does nothing."""
    if step.action == Action.SKIP_JOB and step.differences:
        return "rolled back without a run"
    return _ACTIONS.get(step.action, "")


def _print_steps(
    app: App, plan: RollbackPlan, *, dry: bool, fields: bool, hides_values: bool
) -> None:
    for step in plan.steps:
        effect = _effect_of(step)
        if not effect:
            continue
        differences = names_only(step.differences) if hides_values else step.differences
        if summary := summarize_fields(differences):
            effect += f": {summary}"
        if dry:
            app.out(f"service {step.service}  would be {effect}")
        else:
            app.note(f"service {step.service}  is {effect}")
        if fields:
            show_fields(app, differences)


def follow(
    app: App,
    stack: str,
    deployment_id: str,
    *,
    timeout: float | None,
    plan: RollbackPlan | None = None,
) -> DeploymentProgress:
    """Wait until a rollback has ended, and return its record. Raises DidNotConverge.

    The record is still open if the rollback waits only for stopped services. A rollback that
    changes nothing is deleted from the history; only with its ``plan`` can that count as a success.
    """
    start = app.monotonic()
    shown: set[str] = set()
    crash_logs = CrashLogs(app)

    def ended() -> DeploymentProgress | None:
        record = find_deployment(app, stack, deployment_id)
        if record is None:
            return _outcome_without_record(app, stack, plan)
        if record.state not in OPEN_STATES:
            return record
        if record.awaits_start and record.state != DeploymentState.APPLYING:
            return record
        line = _progress_line(record)
        if line and line not in shown:
            shown.add(line)
            app.note(line)
        if record.early_failure:
            print_failed_log(app, record.failed_service or "", record.started_at)
            raise DidNotConverge(
                f"the rollback of {stack} goes on, but {record.failed_service} has failed",
                why=record.early_failure,
                advice=f"swarmlet service why {record.failed_service}",
            )
        # While a crash has an excuse, the end may be ten minutes away.
        crash_logs.show_named(record.crashing)
        if timeout is not None and app.monotonic() - start > timeout:
            raise DidNotConverge(
                f"the rollback of {stack} did not end within {timeout:.0f} s",
                why=record.next_waits_for or record.waits_for,
                advice=f"the cluster goes on with it: swarmlet work follow {stack}",
            )
        return None

    try:
        return next(poll(app, ended))
    except KeyboardInterrupt:
        app.note(f"the rollback continues; follow it with: swarmlet work follow {stack}")
        raise


def _outcome_without_record(app: App, stack: str, plan: RollbackPlan | None) -> DeploymentProgress:
    """The outcome of a rollback without a record: a success only if a dry run has no work."""
    history = list_deployments(app, stack)
    if plan and history and history[0].state == DeploymentState.SUCCEEDED:
        # The record is also gone if the managers' disks were restored.
        left = request(app, stack, plan.returns_to, dry_run=True)
        if not any(map(_effect_of, left.steps)):
            return DeploymentProgress(state=DeploymentState.SUCCEEDED)
    message = "this rollback is no longer in the stack's history"
    return DeploymentProgress(state=DeploymentState.SUPERSEDED, message=message)


def _progress_line(record: DeploymentProgress) -> str:
    if record.state == DeploymentState.APPLYING:
        # Services that are not written yet would be shown with the failure that is being undone.
        return record.next_waits_for
    if record.state == DeploymentState.MONITORING and not record.waits_for:
        return "checking that the tasks keep running"
    return record.waits_for


def wait_for_successor(app: App, stack: str, version: int) -> DeploymentReport:
    """Wait for the automatic rollback of a failed deployment to start. Raises NoSuchObject."""

    def successor() -> DeploymentReport | None:
        entries = {entry.version: entry for entry in list_deployments(app, stack)}
        if version not in entries:
            raise NoSuchObject(f"the history of {stack} was removed")
        return entries.get(version + 1)

    return next(poll(app, successor))
