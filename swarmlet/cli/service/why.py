"""``service why`` and ``task why``: explain the state of a service or a task in sentences."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import click
from msgspec.structs import replace

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago, task_lookup
from swarmlet.cli.common.options import SERVICE, TASK
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.problems import fetch_problems_or_doubt
from swarmlet.cli.common.tasks import NameCache
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.service.wait import failure_log_tail
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import decode
from swarmlet.display.cells import ENDED
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.naming import SIDECAR_LABEL
from swarmlet.model.problems import ProblemKind
from swarmlet.model.service_health import SlotProblemCause
from swarmlet.model.serving import is_optional
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.stack_dialect import Change, change_advice, service_command
from swarmlet.runtime.plain_text import one_line

#: The maximum number of tasks listed with the same problem. A large service may have thousands.
MAX_ALIKE: Final = 20


@click.command("why", epilog=example("swarmlet service why shop_web"))
@click.argument("name", metavar="SERVICE", type=SERVICE)
@pass_app
def service(app: App, name: str) -> None:
    """Explain why a service does not run as asked."""
    details, status = fetch_progress(app.client, name, detailed=True)
    report = fetch_problems_or_doubt(app)
    group = _group_of(app, status) if report.found else set()
    listed = list(
        report.lines(app, lambda p: p.service in group, f"swarmlet service why {status.name}")
    )
    for line in listed:
        app.out(line)
    if report.doubt:
        app.warn(f"not everything was checked: {report.doubt}")
    lines = explanation_lines(status, details, has_problems=bool(listed or report.doubt))
    if any(p.kind == ProblemKind.RECOVERY_UNFINISHED and p.service in group for p in report.found):
        lines = []  # it is not stopped on purpose, and the problem has the way to start it
    lines += failure_log_tail(app, (problem.task_id for problem in status.problems))
    if any(reason.cause == SlotProblemCause.RESTARTING for reason in status.health.reasons):
        lines.append(
            "The command of a service must keep running. To run it once: --mode replicated-job"
        )
    notes = (n for n in status.health.notes if not report.explains(n.message, status.name))
    lines += [f"{_topic_title(note.topic)}: {note.message}" for note in notes]
    for line in lines:
        app.out(app.local_times(one_line(line)))


def _group_of(app: App, status: ServiceProgress) -> set[str]:
    """The names of a main service and its sidecars, which work only together."""
    main = status.main or status.name
    answer = app.client.get("/services", encode_filters(label=[SIDECAR_LABEL]))
    specs = [sidecar.spec for sidecar in decode(answer, list[ApiObject])]
    return {main, *(spec.name for spec in specs if main_name_in(spec.labels) == main)}


def _topic_title(topic: str) -> str:
    return topic.upper() if topic in {"http", "tls"} else topic.capitalize()


def explanation_lines(
    status: ServiceProgress, details: ApiService, *, has_problems: bool = False
) -> list[str]:
    """Explain a service's state. With ``has_problems``, it is not called healthy."""
    # A release that waits for its promotion ends a wait, but the service does not yet run as asked.
    status = status._replace(ends_in_step=False)
    # A fault of a route is measured for this answer, and is on the list some seconds later.
    has_route_fault = any(note.topic == "http" for note in status.health.notes)
    has_problems = has_problems or has_route_fault or bool(status.troubles)
    # After a rollback, or with tasks that have ended, "runs as asked" would hide what happened.
    needs_explanation = has_problems or status.endings or status.rolled_back
    if status.stopped:
        return _explain_stop(status, details)
    if status.scheduled:
        name = status.name
        lines = [f"{name} is a scheduled job; for its runs and logs: swarmlet job history {name}"]
        lines += _explain_problems(status)
    elif status.converged and not needs_explanation:
        lines = [_describe_healthy(status, details)]
    else:
        lines = [_headline(status, details), *_explain_status(status, details)]
        if not needs_explanation and not _has_other_explanation(status):
            lines.append(_describe_progress(status))
    lines += (f"  {remark}" for remark in status.remarks)
    lines += _explain_unreachable(status)
    return lines


def _explain_stop(status: ServiceProgress, details: ApiService) -> list[str]:
    name = status.name
    if details.waits_for_job:  # a start by hand would run the old program during a migration
        return [f"{name} is {status.idle_state} until a job ends; see swarmlet work ls"]
    cause = f"with its main service {status.main}" if status.main else "on purpose"
    lines = [f"{name} is {status.idle_state} {cause}."]
    for node, count in status.health.unheard_nodes.items():
        lines.append(
            f"Node {node} is down, and may run {count_of(count, 'task')} until it returns."
        )
    replicas = details.spec.replicas
    size = f" with {count_of(replicas, 'replica')}" if replicas else ""
    start = service_command(replace(details.spec, name=status.main or name), "start")
    return [*lines, f"To start it{size}: {start}"]


def _has_other_explanation(status: ServiceProgress) -> bool:
    """Whether another line says why a service has not converged, so "no error" would be wrong."""
    return bool(status.failed or status.step or status.health.unheard_nodes or status.remarks)


def _describe_progress(status: ServiceProgress) -> str:
    progress = "the job runs" if status.job else "the change is in progress"
    # One of the notes may name what the service is waiting for.
    no_error = "No task has failed so far" if status.health.notes else "There is no error so far"
    return f"{no_error}: {progress}."


def _describe_healthy(status: ServiceProgress, details: ApiService) -> str:
    """Describe a service that has no problem."""
    if status.desired:
        return (
            f"{status.name} {'is complete' if status.job else 'runs as asked'}: {status.summary}."
        )
    if details.spec.is_global or status.main:
        return _headline(status, details)
    return f"{status.name} runs as asked: it is {status.idle_state}."


def _headline(status: ServiceProgress, details: ApiService) -> str:
    name = status.name
    if status.desired or status.running or status.endings:
        return f"{name}: {status.summary}."
    if status.main or not details.spec.is_global:
        return f"{name} is {status.idle_state}."
    if status.converged:
        return f"{name} is global, and no node can run it: check its constraints and node ls."
    return f"{name}: no task runs."


def _explain_status(status: ServiceProgress, details: ApiService) -> Iterator[str]:
    update = details.update_status
    if status.failed:
        yield f"{status.failed[0].upper()}{status.failed[1:]}."
    if status.updating:
        change = "rolled back" if update.state == "rollback_started" else "updated"
        yield ": ".join(filter(None, (f"It is being {change}", status.update_reason))) + "."
    elif status.rolled_back and not status.failed:
        past = " The last failure was:" if status.converged and status.problems else ""
        yield f"Its last update was rolled back, so it has the version from before.{past}"
    others = [f"{count} {state}" for state, count in status.others.items()]
    if others:
        yield f"Other tasks: {', '.join(others)}."
    yield from _explain_problems(status)
    yield from (f"  {ending.task} {_explain_completion(details)}" for ending in status.endings)
    checks = status.health.failing_checks
    is_failing = any(check.cause == SlotProblemCause.CHECK_FAILS for check in checks)
    if is_failing and not is_optional(details.spec.template):
        yield "A task whose health check keeps failing after its start period is stopped."
    yield from _advise_on_placement(status, details)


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


def _explain_completion(details: ApiService) -> str:
    """Explain why a task that exited with success is not restarted."""
    policy = details.spec.task_template.restart_policy
    reason = (
        f"its restart condition is {policy.condition}"
        if policy and policy.condition not in ("", "any")
        else "it has reached its maximum number of restarts"
    )
    return f"ended with exit code 0; {reason}"


def _advise_on_placement(status: ServiceProgress, details: ApiService) -> Iterator[str]:
    """Name the settings that keep tasks from being scheduled."""
    constraints = details.spec.task_template.effective_placement.constraints
    unmet = [
        problem for problem in status.problems if problem.unschedulable and not problem.lacking
    ]
    if constraints and unmet:
        yield f"Its constraints: {', '.join(constraints)}."
    config = details.spec.update_config
    is_start_first = config is not None and config.order == "start-first"
    old_tasks_remain = status.updating and not status.step and status.running >= status.desired
    # To stop the old task first does not help a task that no node suits even when it is empty.
    lacks_room = any(problem.lacks_room for problem in status.problems)
    if is_start_first and old_tasks_remain and lacks_room:
        yield "Its update order is start-first: a new task needs room beside the old one."
        edit = "set deploy: {update_config: {order: stop-first}}"
        advice = change_advice(details.spec, Change("--update-order stop-first", edit))
        yield f"To stop the old task first: {advice}"


def _explain_unreachable(status: ServiceProgress) -> Iterator[str]:
    """Explain that nodes which are down may still run tasks."""
    for name, count in status.health.unheard_nodes.items():
        yield f"Node {name} is down, but may still run {count_of(count, 'task')}."
        yield "When the node returns, one task remains in each slot."


@click.command(
    "why", epilog=example("swarmlet task why shop_web.1", "swarmlet task why q3x0f8c1a2")
)
@click.argument("name", metavar="TASK", type=TASK)
@pass_app
def task(app: App, name: str) -> None:
    """Explain the state of a task."""
    details = task_lookup.find_latest_task(app, name)
    names = NameCache(app)
    status = details.status
    node_name = names.node(details.node_id)
    container = status.container_status
    age = ago.describe_age(status.timestamp, after="")
    lines = [
        f"{names.task(details)} ({details.id}){f' on {node_name}' if node_name else ''}",
        f"It has been {status.state}{f' for {age}' if age else ''}.",
        f"It should be {details.desired_state}.",
        *(
            f"  {message}"
            for message in (status.message, details.error, details.forced_stop)
            if message
        ),
    ]
    if container.container_id:
        # The API also reports exit code 0 for a container that has not started.
        has_code = container.exit_code is not None and status.state in ENDED and not container.pid
        exit_text = f", exit code {container.exit_code}" if has_code else ""
        lines.append(f"Container {container.container_id[:SHORT_ID]}{exit_text}")
    for line in lines:
        app.out(one_line(line))
