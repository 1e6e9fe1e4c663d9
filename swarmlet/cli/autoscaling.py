"""``service autoscale``: set a range and targets, or try them on the past hour."""

import json
import time
from collections.abc import Sequence
from typing import Final

import click
import msgspec

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.generated_options import GeneratedValues
from swarmlet.cli.common.options import SERVICE
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.errors import UsageError
from swarmlet.cli.service import change, edit, flags
from swarmlet.client.typed import decode
from swarmlet.model import autoscaling
from swarmlet.model.api.autoscaling import TRY_AUTOSCALING
from swarmlet.model.autoscaling import ReplayStep
from swarmlet.model.prometheus import PROMETHEUS
from swarmlet.model.quantities import NANOS, format_duration
from swarmlet.runtime.plain_text import one_line

COLUMNS: Final = (
    Column("METRIC", "Metric"),
    Column("FIGURES FOR", "Seconds"),
    Column("TOTAL MEDIAN", "Median"),
    Column("TOTAL PEAK", "Peak"),
    Column("TASK MEDIAN", "TaskMedian"),
    Column("TASK PEAK", "TaskPeak"),
)


@click.command(
    params=[flags.label_option(label) for label in (*autoscaling.GROUP.labels, PROMETHEUS)],
    epilog=example(
        "swarmlet service autoscale --dry-run shop_web",
        "swarmlet service autoscale --dry-run --scale-max 10 --scale-cpu 0.5 shop_web",
        "swarmlet service autoscale --scale-min 2 --scale-max 10 --scale-cpu 60% shop_web",
    ),
)
@click.argument("service", type=SERVICE)
@click.option("--dry-run", is_flag=True, help="Only show what it would have done in the past hour.")
@pass_app
def autoscale(app: App, /, service: str, generated: GeneratedValues, *, dry_run: bool) -> None:
    """Scale SERVICE with its load, or test scaling targets against the past hour's load."""
    options = edit.ServiceOptions(generated)
    stored = services.fetch_service(app, service)
    if not dry_run:
        if not edit.changes_spec(options):
            raise UsageError(
                "nothing to change", advice="give --scale-max and a target, or --dry-run"
            )
        change.edit_service(app, service, options)
        app.out(service)
        return
    # The spec keeps the fields that this release does not know.
    spec = edit.update_spec(stored.spec_json, options)
    answer = app.client.post(TRY_AUTOSCALING.target(id=stored.details.id), spec)
    report = decode(answer, TRY_AUTOSCALING.reply)
    for note in report.notes:
        app.warn(note)
    if app.style == "json":
        app.out(json.dumps(answer))
        return
    rows = [
        msgspec.to_builtins(row) | {"Seconds": format_duration(row.seconds * NANOS)}
        for row in report.metrics
    ]
    print_table(app, COLUMNS, rows)
    if report.steps:
        _print_replay(app, report.steps)
    elif rows and not report.notes:
        app.note("To see decisions, give --scale-max and a target for one of these metrics.")
    elif not rows:
        app.note("There are no figures yet: a task must run for 20 seconds.")


def _print_replay(app: App, steps: Sequence[ReplayStep]) -> None:
    changes = [step for step in steps if step.replicas != step.before]
    app.out("")
    for step in changes:
        clock = time.strftime("%H:%M:%S", time.localtime(step.time))
        app.out(one_line(f"{clock}  {step.before} -> {step.replicas}: {step.reason}"))
    replicas = [step.replicas for step in steps]
    actual = [step.actual for step in steps if step.actual]
    ran = f" (while it ran, it had {sum(actual) / len(actual):.1f})" if actual else ""
    average = sum(replicas) / len(steps)
    overloaded = sum(step.overloaded for step in steps) / len(steps)
    app.out(f"Changes: {len(changes)}")
    app.out(f"Replicas: {min(replicas)} to {max(replicas)}, {average:.1f} on average{ran}")
    app.out(f"Above a target: {overloaded:.0%} of the time")
