"""``stack rollback``: asks the cluster to return a stack to an earlier version, and follows it."""

from collections.abc import Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.options import DETACH, HUSH, STACK, TIMEOUT
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge, NoSuchObject
from swarmlet.cli.stacks.history import no_history, stack_path
from swarmlet.client.api import if_route_is_unknown
from swarmlet.display.changes import OPEN_STATES, parse_fields, summarize_fields
from swarmlet.errors import FailedPrecondition
from swarmlet.model.json_types import Json

LIMITS: Final = "data and finished jobs are never rolled back"

#: What happens to a service, for each action of a plan.
_ACTIONS: Final = {
    "update": "rolled back",
    "create": "created again",
    "remove": "removed",
    "stop-job": "kept from starting further tasks",
}


@click.command(
    epilog=example(
        "swarmlet stack rollback shop",
        "swarmlet stack rollback --to 12 --diff shop",
    )
)
@click.argument("stack", type=STACK)
@click.option(
    "--to", type=click.IntRange(min=1), metavar="VERSION",
    help="Version to return to, from stack history. Default: the last earlier one that succeeded.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")
@click.option("--diff", is_flag=True, help="Like --dry-run, with each field that would change.")
@HUSH
@DETACH
@TIMEOUT
@pass_app
def rollback(app: App, /, stack: str, to: int | None, timeout: str, **how: bool) -> None:
    """Return all services of STACK to an earlier version, with its images, secrets and configs.

    The data in volumes and the work of jobs are not undone.
    """
    limit, dry = parse_timeout(timeout), how["dry_run"] or how["diff"]
    with if_route_is_unknown(no_history()):
        plan = request(app, stack, to, dry_run=dry)
    target, steps = plan["ReturnsTo"], plan["Steps"]
    for warning in plan["Warnings"]:
        app.warn(warning)
    limits = describe_jobs(steps) or LIMITS
    if not names_of(steps, *_ACTIONS):
        app.note(f"{stack}: its services are as in version {target} already; {limits}")
        app.note(f"for other versions: swarmlet stack history {stack}")
        return
    _print_steps(app, steps, dry=dry, fields=how["diff"])
    if plan["Obstacles"]:
        raise FailedPrecondition(
            f"stack {stack} cannot return to version {target}: {'; '.join(plan['Obstacles'])}"
        )
    if dry or how["detach"]:
        app.note(f"{stack} {'would return' if dry else 'returns'} to version {target}; {limits}")
        return
    outcome = follow(app, stack, plan["ID"], timeout=limit)
    if outcome["State"] != "succeeded":
        raise DidNotConverge(
            f"{stack} did not return to version {target}",
            why=outcome["Message"] or "somebody else changed the stack meanwhile",
            advice=f"swarmlet stack ps {stack}; swarmlet stack history {stack}",
        )
    app.note(f"{stack} is back at version {target}; {limits}")


def request(app: App, stack: str, version: int | None, *, dry_run: bool) -> Json:
    return app.client.post(stack_path(stack, "rollback"), {"To": version, "DryRun": dry_run})


def names_of(steps: Sequence[Json], *actions: str) -> list[str]:
    return [step["Service"] for step in steps if step["Action"] in actions]


def describe_jobs(steps: Sequence[Json]) -> str:
    """Return the notice that a rollback does not undo its jobs; "" if the plan has none."""
    jobs = names_of(steps, "skip-job", "stop-job")
    return f"{LIMITS}, so the work of {', '.join(jobs)} stays" if jobs else ""


def _print_steps(app: App, steps: Sequence[Json], *, dry: bool, fields: bool) -> None:
    for step in steps:
        if action := _ACTIONS.get(step["Action"]):
            differences = parse_fields(step["Differences"])
            summary = f": {text}" if (text := summarize_fields(differences)) else ""
            line = f"service {step['Service']}  {'would be' if dry else 'is'} {action}{summary}"
            (app.out if dry else app.note)(line)
            show_fields(app, differences if fields else ())


def follow(app: App, stack: str, deployment_id: str, *, timeout: float | None) -> Json:
    """Wait until a rollback has ended, and return its record. Raises DidNotConverge."""
    start, shown = app.monotonic(), set[str]()

    def ended() -> Json:
        record = app.client.find(stack_path(stack, f"deployments/{deployment_id}"))
        if record is None:  # it changed nothing, and has left the history; or the stack is gone
            newest = app.client.get(stack_path(stack, "deployments"))[:1]
            is_settled = [entry["State"] for entry in newest] == ["succeeded"]
            return {"State": "succeeded" if is_settled else "superseded", "Message": ""}
        if record["State"] not in OPEN_STATES:
            return record
        line = "checking that the tasks keep running" * (record["State"] == "monitoring")
        if (
            record["State"] != "applying"
            and (line := record["WaitsFor"] or line)
            and line not in shown
        ):
            shown.add(line)
            app.note(line)
        if timeout is not None and app.monotonic() - start > timeout:
            raise DidNotConverge(
                f"the rollback of {stack} did not end within {timeout:.0f} s",
                why=record["WaitsFor"],
                advice=f"the cluster goes on with it; see swarmlet stack history {stack}",
            )
        return None

    try:
        return next(poll(app, ended))
    except KeyboardInterrupt:
        app.note(f"the rollback continues; follow it with: swarmlet stack history {stack}")
        raise


def wait_for_successor(app: App, stack: str, version: int) -> Json:
    """Wait for the automatic rollback of a failed deployment to start. Raises NoSuchObject."""

    def successor() -> Json:
        entries = {e["Version"]: e for e in app.client.get(stack_path(stack, "deployments"))}
        if version not in entries:
            raise NoSuchObject(f"the history of {stack} was removed")
        return entries.get(version + 1)

    return next(poll(app, successor))
