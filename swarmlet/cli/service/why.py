"""``service why`` and ``task why``: explain the state of a service or a task in sentences."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, message_codes, services, task_lookup
from swarmlet.cli.common.options import SERVICE, TASK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.tasks import ENDED, NameCache, error_of
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.service.wait import failure_log_tail
from swarmlet.client.api import Json
from swarmlet.model.service_health import SlotProblemCause
from swarmlet.runtime.plain_text import one_line

#: The maximum number of tasks listed with the same problem. A large service may have thousands.
MAX_ALIKE: Final = 20


@click.command("why", epilog=example("swarmlet service why web"))
@click.argument("name", metavar="SERVICE", type=SERVICE)
@pass_app
def service(app: App, name: str) -> None:
    """Explain why a service does not run as asked."""
    details, status = fetch_progress(app.client, name, detailed=True)
    conflicts = [
        f"Its {conflict['Conflict']}."
        for conflict in services.port_conflicts(app)
        if conflict["ServiceID"] == details["ID"]
    ]
    lines = explanation_lines(status, details, has_conflicts=bool(conflicts))
    lines += failure_log_tail(app, status.problems)
    if any(reason.cause == SlotProblemCause.RESTARTING for reason in status.health.reasons):
        lines.append(
            "The command of a service must keep running. To run it once: --mode replicated-job"
        )
    lines += [f"{_title(note.topic)}: {note.message}" for note in status.health.notes]
    for line in (*lines, *conflicts):
        app.out(one_line(line))


def _title(topic: str) -> str:
    return topic.upper() if topic in {"http", "tls"} else topic.capitalize()


def explanation_lines(
    status: ServiceProgress, details: Json, *, has_conflicts: bool = False
) -> list[str]:
    """Explain a service's state. It is called healthy only if no other line has a problem."""
    name, status = status.name, status._replace(ends_in_step=False)
    warnings = [f"  {warning}" for warning in status.remarks]
    notes, unheard = status.health.notes, status.health.unheard_nodes
    has_bad_notes = any(note.topic in {"label", "network", "http", "tls"} for note in notes)
    has_objections = has_conflicts or has_bad_notes or bool(status.troubles)
    if status.scheduled:
        lines = [f"{name} is a scheduled job; for its runs and logs: swarmlet job history {name}"]
        lines += _explain_problems(status)
    elif status.converged and not (has_objections or status.endings or status.rolled_back):
        lines = [_verdict(status, details)]
    else:
        lines = [_headline(status, details), *_explain_status(status, details)]
        is_explained = status.failed or status.endings or status.step or unheard or warnings
        if not (status.converged or status.rolled_back or is_explained or has_objections):
            progress = "the job runs" if status.job else "the change is in progress"
            # One of the notes may name what the service is waiting for.
            no_error = "No task has failed so far" if notes else "There is no error so far"
            lines.append(f"{no_error}: {progress}.")
    return [*lines, *warnings, *_explain_unreachable(status)]


def _verdict(status: ServiceProgress, details: Json) -> str:
    """Describe a service that has no problem."""
    if status.desired:
        return (
            f"{status.name} {'is complete' if status.job else 'runs as asked'}: {status.summary}."
        )
    if _is_global(details) or status.main:
        return _headline(status, details)
    return f"{status.name} runs as asked: it is {status.idle_state}."


def _headline(status: ServiceProgress, details: Json) -> str:
    name = status.name
    if status.desired or status.running or status.endings:
        return f"{name}: {status.summary}."
    if status.main or not _is_global(details):
        return f"{name} is {status.idle_state}."
    if status.converged:
        return f"{name} is global, and no node can run it: check its constraints and node ls."
    return f"{name}: no task runs."


def _is_global(details: Json) -> bool:
    return services.has_mode(details["Spec"], "Global", "GlobalJob")


def _explain_status(status: ServiceProgress, details: Json) -> Iterator[str]:
    update = details.get("UpdateStatus") or {}
    if status.failed:
        yield f"{status.failed[0].upper()}{status.failed[1:]}."
    if status.updating:
        change = "rolled back" if update.get("State") == "rollback_started" else "updated"
        yield ": ".join(filter(None, (f"It is being {change}", update.get("Message")))) + "."
    elif status.rolled_back and not status.failed:
        past = " The last failure was:" if status.converged and status.problems else ""
        yield f"Its last update was rolled back, so it has the version from before.{past}"
    others = [f"{count} {state}" for state, count in status.others.items()]
    if others:
        yield f"Other tasks: {', '.join(others)}."
    yield from _explain_problems(status)
    yield from (f"  {ending.task} {_explain_completion(details)}" for ending in status.endings)
    if status.failing_checks:
        yield "A task whose health check keeps failing after its start period is stopped."
    yield from _advice(status, details)


def _explain_problems(status: ServiceProgress) -> Iterator[str]:
    counts = Counter[str]()
    for problem in status.troubles:
        counts[problem.message] += 1
        if counts[problem.message] <= MAX_ALIKE:
            yield f"  {problem}"
            yield from (f"    {shortage}" for shortage in problem.lacking)
    for message, count in counts.items():
        if count > MAX_ALIKE:
            yield f"  and {count - MAX_ALIKE} more: {message}"


def _explain_completion(details: Json) -> str:
    """Explain why a task that exited with success is not restarted."""
    condition = (details["Spec"]["TaskTemplate"].get("RestartPolicy") or {}).get("Condition")
    restarts = condition in (None, "", "any")
    reason = (
        "it has reached its maximum number of restarts"
        if restarts
        else f"its restart condition is {condition}"
    )
    return f"ended with exit code 0; {reason}"


def _advice(status: ServiceProgress, details: Json) -> Iterator[str]:
    """Name the settings that keep tasks from being scheduled."""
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
        and any(message_codes.lacks_room(problem.message) for problem in status.problems)
    ):
        yield "Its update order is start-first: a new task needs room beside the old one."
        command = f"swarmlet service update --update-order stop-first {status.name}"
        yield f"To stop the old task first: {command}"


def _explain_unreachable(status: ServiceProgress) -> Iterator[str]:
    """Explain that nodes which are down may still run tasks."""
    for name, count in status.health.unheard_nodes.items():
        yield f"Node {name} is down, but may still run {count_of(count, 'task')}."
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
    duration = ago.describe_age(str(status.get("Timestamp", "")), "for", "")
    lines = [
        f"{names.task(details)} ({details['ID']}){f' on {node_name}' if node_name else ''}",
        f"It has been {status.get('State')} {duration}.",
        f"It should be {details.get('DesiredState')}.",
        *(f"  {message}" for message in (status.get("Message"), error_of(details)) if message),
    ]
    container = status.get("ContainerStatus") or {}
    if container.get("ContainerID"):
        # The API also reports exit code 0 for a container that has not started.
        code, has_ended = container.get("ExitCode"), status.get("State") in ENDED
        has_code = code is not None and has_ended and not container.get("PID")
        exit_text = f", exit code {code}" if has_code else ""
        lines.append(f"Container {container['ContainerID'][:12]}{exit_text}")
    for line in lines:
        app.out(one_line(line))
