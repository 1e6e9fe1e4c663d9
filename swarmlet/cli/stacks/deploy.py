"""``stack deploy``: sends what a stack's files want to the cluster, and prints the result."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, TypedDict, Unpack

import click
from click.core import ParameterSource

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import DETACH, ENV_FILE, HUSH, PROFILE, STACK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.https.route import print_urls
from swarmlet.cli.service import registry
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import in_release, print_failure_log, print_results
from swarmlet.cli.stacks import (
    changes,
    config,
)
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.config import LoadedStack, StackInputs, load_stack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.handover import Handover, PlanTooLarge
from swarmlet.cli.stacks.origins import announce, note_unread_dotenv
from swarmlet.cli.stacks.points import describe_point
from swarmlet.cli.stacks.ports import describe_published_ports
from swarmlet.cli.stacks.preparation import Preparation
from swarmlet.cli.stacks.turn import Turn, describe, read_turns
from swarmlet.cli.stacks.wanted import PreparedStack, describe_migrations, preview
from swarmlet.cli.stacks.watching import Outcome
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.wanted_stacks import PlanPreview, ServiceEffect, StackPlan, Treatment
from swarmlet.model.stack_dialect import stack_command
from swarmlet.model.stack_plans import Goal, PlanKind

REPLACE: Final = click.option(
    "--replace",
    is_flag=True,
    help="End a deployment that is under way, in place of waiting for it.",
)
#: It is not --yes, which pipelines give to every ``compose up``, and so would never be stopped.
ACCEPT_INPUTS: Final = click.option(
    "--accept-inputs",
    is_flag=True,
    help="Go on even if a variable without a default is unset, and has a value in the cluster.",
)


class _DeployFlags(TypedDict):
    prune: bool
    build: bool
    send: tuple[str, ...]
    no_send: tuple[str, ...]
    atomic: bool | None
    as_compose: bool | None
    dry_run: bool
    diff: bool
    auth: bool
    when: str
    replace: bool
    accept_inputs: bool
    env_files: tuple[str, ...]
    profiles: tuple[str, ...]
    detach: bool


@click.command(
    epilog=example(
        "swarmlet stack deploy -c shop.yml shop",
        "swarmlet stack deploy -c compose.yml --as-compose shop",
        "swarmlet stack deploy -c shop.yml --diff shop",
        "swarmlet stack deploy -c shop.yml --atomic shop",
        "swarmlet stack deploy -c shop.yml --env-file staging.env staging",
        "swarmlet stack deploy -c - --prune shop < shop.yml",
    )
)
@config.STACK_FILES
@click.option(
    "--prune", is_flag=True, help="Remove services of the stack that are not in the file any more."
)
@click.option(
    "--build",
    is_flag=True,
    help="Build the images of services with build:, and push them to the cluster.",
)
@config.SEND
@config.NO_SEND
@click.option(
    "--atomic/--no-atomic", default=None,
    help="Roll back all services if one fails. Default: x-swarmlet.atomic of the file.",
)  # fmt: skip
@click.option(
    "--as-compose/--no-as-compose", default=None,
    help="Give the files the meaning that Docker Compose gives them. Default: as last time.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")
@click.option("--diff", is_flag=True, help="Like --dry-run, with each field that would change.")
@click.option(
    "--with-registry-auth", "auth", is_flag=True, help="Send your registry login to the nodes."
)
@click.option(
    "--resolve-image", "when", type=click.Choice(["always", "changed", "never"]),
    default="always", show_default=True, help="When to ask a registry for the digest of an image.",
)  # fmt: skip
@REPLACE
@ACCEPT_INPUTS
@ENV_FILE
@PROFILE
@DETACH
@HUSH
@click.option(
    "--timeout",
    default="10m",
    show_default=True,
    metavar="TIME",
    help="Stop waiting after this time.",
)
@click.argument("name", type=STACK)
@pass_app
def deploy(
    app: App, /, files: tuple[str, ...], name: str, timeout: str, **how: Unpack[_DeployFlags]
) -> None:
    """Create or update the stack NAME from stack files, and wait until it runs.

    Services that others depend on start first; the command waits for them even with --detach.
    The cluster finishes the deployment if the command is interrupted.

    Each image is the newest of its tag; --diff shows which would change. The same file under
    another NAME is a separate stack, such as for staging.
    """
    source = click.get_current_context().get_parameter_source("timeout")
    options = DeployOptions(
        prune=how["prune"],
        atomic=how["atomic"],
        dry=how["dry_run"] or how["diff"],
        diff=how["diff"],
        auth=how["auth"],
        resolve=how["when"],
        goal=Goal.WRITTEN if how["detach"] else Goal.SERVING,
        replaces=how["replace"],
        accepts_inputs=how["accept_inputs"],
        timeout=parse_timeout(timeout),
        is_default_timeout=source is ParameterSource.DEFAULT,
    )
    sources = StackInputs(files, how["env_files"], how["profiles"], how["build"], how["as_compose"])
    sources = sources._replace(send=how["send"], no_send=how["no_send"])
    _deploy_files(app, sources, name, options)


def _deploy_files(app: App, sources: StackInputs, name: str, options: DeployOptions) -> None:
    """Load a stack's files, and deploy them.

    The cluster is asked first, because it knows how the files are to be read, and may have their
    variables.
    """
    load = partial(load_stack, app, name=name, after="nothing was deployed.", deploys=True)
    try:
        existing = editable_services(app, name)
        turns = read_turns(app, name)
    except SwarmletError:
        load(sources)  # the mistakes of a file are reported even without a cluster
        raise
    loaded = load(config.with_stored_dotenv(app, sources._replace(existing=existing), name, turns))
    # Else nothing would say where the values come from, which may be those of a removed stack.
    if loaded.checkout and turns and turns.dotenv is not None:
        announce(app, name, loaded.checkout)
    deploy_stack(app, loaded, name, existing, options._replace(turns=turns))


def deploy_stack(
    app: App,
    loaded: LoadedStack,
    name: str,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
) -> dict[str, changes.DesiredService]:
    """Deploy a loaded stack over its ``existing`` services; return each one's desired state."""
    start = app.monotonic()
    options = options._replace(turns=options.turns or read_turns(app, name))
    turn = Turn(app, name, options.kind, options.turns) if options.turns else None
    if loaded.checkout and options.turns:
        note_unread_dotenv(app, name, loaded.checkout, options.turns)
    preparation = Preparation(app, loaded, name, existing, options)
    if options.dry:
        change = preparation.prepare(stores_needs=turn is not None)
        previewed = preview(app, name, change.wanted, change.existing, options)
        _print_plan(app, change, previewed, options, turn)
        _name_orphans(app, previewed, options)
        return change.asked
    if loaded.leave_notes:
        loaded.leave_notes()
    if _only_prepares_one_off(existing, options):
        return preparation.prepare(stores_needs=False).asked
    change, plan, outcome = _carry_out(app, name, preparation, turn, options)
    _name_orphans(app, plan, options)
    if options.goal is not Goal.WRITTEN:
        preparation.warn_of_loose_journals(service.spec for service in outcome.deployed)
        _conclude(app, name, plan, outcome, options, start=start)
    elif Treatment.IDLE not in options.treatments.values():
        specs = (service.spec for service in change.desired.values())
        app.note(f"follow it with: {stack_command(name, specs, 'ps')}")
    _name_unchecked(app, preparation.images.unchecked)
    return change.asked


def _only_prepares_one_off(existing: Mapping[str, EditableService], options: DeployOptions) -> bool:
    """Whether a deployment only prepares a one-off, and changes no service.

    It then need not wait for its turn, so that somebody can look into a deployment that hangs. The
    one-off of a job does wait, or it might run beside that job.
    """
    services = {name for name, service in existing.items() if not service.details.spec.is_job}
    is_idle = set(options.treatments.values()) == {Treatment.IDLE}
    return (
        is_idle
        and options.treatments.keys() <= services
        and not (options.prune or options.imported)
    )


def _print_plan(
    app: App, change: PreparedStack, plan: StackPlan, options: DeployOptions, turn: Turn | None
) -> None:
    # A pipeline's log has more readers than the cluster's .env, and any field may quote that.
    hides_values = turn is not None and turn.has_stored_dotenv
    steps = {step.service: step for step in plan.steps}
    for name, service in change.desired.items():
        changes.print_step(app, steps[name], service, fields=options.diff and not hides_values)
        if steps[name].starts and name in options.treatments:
            app.out(f"service {name}  would be started")
        elif steps[name].starts:
            app.warn(f"service {name} was stopped by hand, and would be started")
    if options.diff and hides_values:
        app.note("the fields' values are not shown, since they may come from the cluster's .env")
    for name in sorted({*steps, *plan.obsolete} - change.desired.keys()):
        app.out(f"service {name}  would be removed")
    if turn is None:
        return
    point = plan.point if isinstance(plan, PlanPreview) else None
    for line in (*describe_migrations(plan), *describe_point(point)):
        app.note(line)
    if turn.ahead:
        app.warn(f"{describe(turn.ahead[0])} has not ended, and may change this plan")


def _carry_out(
    app: App, name: str, preparation: Preparation, turn: Turn | None, options: DeployOptions
) -> tuple[PreparedStack, StackPlan, Outcome]:
    if turn is None:
        change = preparation.prepare(stores_needs=False)
    else:
        handover = Handover(app, turn, preparation, options)
        try:
            outcome = handover.run()
        except PlanTooLarge:
            app.warn(
                "an older manager cannot store so large a plan; this command must run to its end"
            )
            change = handover.change
        else:
            return handover.change, handover.plan, outcome
    from swarmlet.cli.stacks import older_planning, older_rollout  # noqa: PLC0415 - few need it

    planned = older_planning.plan_here(app, name, change.wanted, change.existing)
    return change, planned.report, older_rollout.roll_out(app, name, change, planned, options)


def _conclude(
    app: App,
    name: str,
    plan: StackPlan,
    outcome: Outcome,
    options: DeployOptions,
    *,
    start: float,
) -> None:
    """Print the result of a deployment that has reached its goal."""
    settled = [status for status in outcome.statuses if status not in outcome.unsettled]
    print_results(app, settled, only_warnings=options.is_brief)
    time_left = options.timeout and max(0.0, options.timeout - (app.monotonic() - start))
    registry.wait_for_copies(app, time_left, stack=name)
    count = count_of(len(outcome.statuses), "service")
    has_changed = any(step.effect != ServiceEffect.KEEP or step.starts for step in plan.steps)
    if outcome.unsettled:
        _warn_of_unsettled(app, outcome.unsettled)
    elif releasing := in_release(outcome.statuses):
        app.note(f"{name}: waits for the promotion of {', '.join(releasing)}")
    elif options.is_brief and not has_changed and not plan.obsolete:
        app.note(f"{name}: {count} unchanged")
        return
    else:
        # After a restart, nobody has checked that the tasks keep running.
        result = "restarted" if options.kind is PlanKind.RESTART else "converged"
        app.note(f"{name}: {count} {result} in {app.monotonic() - start:.0f} s")
    for line in describe_published_ports(outcome.deployed):
        app.note(line)
    if any(service.endpoint.routes for service in outcome.deployed):
        print_urls(app, stack=name)


def _warn_of_unsettled(app: App, statuses: Sequence[ServiceProgress]) -> None:
    for status in statuses:
        print_failure_log(app, (problem.task_id for problem in status.problems))
        state = "has not completed yet" if status.job else "does not serve yet"
        if status.failed:
            state = "has failed"
        elif status.updating and status.running >= status.desired:
            state = "its update has not ended yet"
        reason = f" ({status.troubles[0]})" if status.troubles else ""
        advice = f"swarmlet service why {status.name}"
        app.warn(f"{status.name} was started, but {state}{reason}; see {advice}")


def _name_orphans(app: App, plan: StackPlan, options: DeployOptions) -> None:
    flag = "--remove-orphans" if options.is_brief else "--prune"
    for name in plan.orphans:
        app.note(f"service {name}  is not in the file; {flag} would remove it")


def _name_unchecked(app: App, images: Sequence[str]) -> None:
    """Print the images that may be outdated.

    This comes last, because a pipeline's log often shows only its last line.
    """
    if images:
        app.note(f"not checked for a newer image: {', '.join(images)}")
