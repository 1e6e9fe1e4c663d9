"""``service why`` and ``task why``: the reasons that lists hide, in sentences."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, services, task_lookup
from swarmlet.cli.common.options import SERVICE, TASK
from swarmlet.cli.common.tasks import NameCache, error_of
from swarmlet.cli.errors import strip_control_chars
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.service.wait import failure_log_tail

Json = Any

#: Tasks with the same problem that are named. A large service may have thousands.
MAX_ALIKE: Final = 20


@click.command("why", epilog=example("swarmlet service why web"))
@click.argument("name", metavar="SERVICE", type=SERVICE)
@pass_app
def service(app: App, name: str) -> None:
    """Explain why a service does not run as asked."""
    details, status = fetch_progress(app.client, name, detailed=True)
    for line in [*explanation_lines(status, details), *failure_log_tail(app, status.problems)]:
        app.out(strip_control_chars(line))
    if any(reason["Cause"] == "restarting" for reason in details["Health"]["Reasons"]):
        app.out("The command of a service must keep running. To run it once: --mode replicated-job")
    for note in details["Health"].get("Notes", ()):
        app.out(strip_control_chars(f"{note['Topic'].capitalize()}: {note['Message']}"))
    for conflict in services.port_conflicts(app):
        if conflict["ServiceID"] == details["ID"]:
            app.out(strip_control_chars(f"Its {conflict['Conflict']}."))


def explanation_lines(status: ServiceProgress, details: Json) -> list[str]:
    """The explanation, a line each."""
    warnings = (f"  {warning}" for warning in status.remarks)
    return [*_explain_status(status, details), *warnings, *_explain_unreachable(status)]


def _explain_status(status: ServiceProgress, details: Json) -> list[str]:
    name = status.name
    if status.scheduled:
        return [f"{name} is a scheduled job; for its runs and logs: swarmlet job history {name}"]
    status = replace(status, ends_in_step=False)
    if status.converged and status.desired and not status.endings and not status.released:
        return [f"{name} {'is complete' if status.job else 'runs as asked'}: {status.count}."]
    if status.converged and not status.desired and not status.endings:
        mode = services.format_mode(details["Spec"])
        if mode.startswith("global"):
            return [f"{name} is global, and no node can run it: check its constraints and node ls."]
        return [f"{name} runs as asked: it is {'asleep' if status.asleep else 'set to 0 tasks'}."]
    lines = [f"{name}: {status.count}."]
    if status.failed:
        lines.append(f"{status.failed[0].upper()}{status.failed[1:]}.")
    if status.updating:
        message = (details.get("UpdateStatus") or {}).get("Message")
        lines.append(f"It is being updated: {message}." if message else "It is being updated.")
    others = [f"{count} {state}" for state, count in status.others.items()]
    if others:
        lines.append(f"Other tasks: {', '.join(others)}.")
    lines += _explain_problems(status)
    lines += [
        f"  {completion.task} {_explain_completion(details)}" for completion in status.endings
    ]
    if not (status.problems or status.endings or status.step):
        lines.append("There is no error so far: the change is in progress.")
    return [*lines, *_advice(status, details)]


def _explain_problems(status: ServiceProgress) -> Iterator[str]:
    counts = Counter[str]()
    for problem in status.problems:
        counts[problem.message] += 1
        if counts[problem.message] <= MAX_ALIKE:
            yield f"  {problem}"
            yield from (f"    {shortage}" for shortage in problem.lacking)
    for message, count in counts.items():
        if count > MAX_ALIKE:
            yield f"  and {count - MAX_ALIKE} more: {message}"


def _explain_completion(details: Json) -> str:
    """Why a task that ended with success is not started again."""
    condition = (details["Spec"]["TaskTemplate"].get("RestartPolicy") or {}).get("Condition")
    restarts = condition in (None, "", "any")
    reason = (
        "it has reached its maximum number of restarts"
        if restarts
        else f"its restart condition is {condition}"
    )
    return f"ended with exit code 0; {reason}"


def _advice(status: ServiceProgress, details: Json) -> Iterator[str]:
    """What of the spec keeps tasks from finding a place."""
    placement = details["Spec"]["TaskTemplate"].get("Placement") or {}
    constraints = placement.get("Constraints") or ()
    unmet = [
        problem for problem in status.problems if problem.unschedulable and not problem.lacking
    ]
    if constraints and unmet:
        yield f"Its constraints: {', '.join(constraints)}."
    order = (details["Spec"].get("UpdateConfig") or {}).get("Order")
    starts_first = status.updating and not status.step and status.running >= status.desired
    if (
        starts_first
        and order == "start-first"
        and any(problem.unschedulable for problem in status.problems)
    ):
        yield "Its update order is start-first: a new task needs room beside the old one."
        command = f"swarmlet service update --update-order stop-first {status.name}"
        yield f"To stop the old task first: {command}"


def _explain_unreachable(status: ServiceProgress) -> Iterator[str]:
    """What managers cannot know: tasks may run on a node that they do not hear."""
    for name, count in status.unheard.items():
        task_count = "1 task" if count == 1 else f"{count} tasks"
        yield f"Node {name} is down, but may still run {task_count}."
        yield "When the node returns, one task remains in each slot."


@click.command("why", epilog=example("swarmlet task why web.1", "swarmlet task why q3x0f8c1a2"))
@click.argument("name", metavar="TASK", type=TASK)
@pass_app
def task(app: App, name: str) -> None:
    """Explain the state of a task."""
    details = task_lookup.find_latest_task(app, name)
    names = NameCache(app)
    status = details.get("Status") or {}
    node_name = names.node(details)
    app.out(
        strip_control_chars(
            f"{names.task(details)} ({details['ID']}){f' on {node_name}' if node_name else ''}"
        )
    )
    since = ago.format_age(str(status.get("Timestamp", "")))
    duration = f" for {since.removesuffix(' ago')}" if since else ""
    app.out(strip_control_chars(f"It has been {status.get('State')}{duration}."))
    app.out(strip_control_chars(f"It should be {details.get('DesiredState')}."))
    for message in (status.get("Message"), error_of(details)):
        if message:
            app.out(strip_control_chars(f"  {message}"))
    container = status.get("ContainerStatus") or {}
    if container.get("ContainerID"):
        code = container.get("ExitCode")
        exit_text = f", exit code {code}" if code is not None and not container.get("PID") else ""
        app.out(strip_control_chars(f"Container {container['ContainerID'][:12]}{exit_text}"))
