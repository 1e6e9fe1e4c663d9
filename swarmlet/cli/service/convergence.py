"""Turns the health that a manager reports of a service into the progress of a waiting command."""

import datetime as dt
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from swarmlet.cli.common import ago
from swarmlet.cli.common.tasks import ORDER
from swarmlet.client.api import Client, encode_filters, quote_segment
from swarmlet.model import scaling

Json = Any


@dataclass(frozen=True, slots=True)
class TaskProblem:
    """Why a task is not running: who, where, in what words, and how often already."""

    task: str
    node: str
    message: str
    times: int = 1
    #: Its identifier, if it has begun: then its log may say more.
    ident: str = ""
    #: It waits, since no node has room for it.
    unschedulable: bool = False
    #: What no node has for it, if that was asked for.
    lacking: Sequence[str] = ()

    def __str__(self) -> str:
        """One line for a user."""
        location = f" on {self.node}" if self.node else ""
        repeats = f" ({self.times} times)" if self.times > 1 else ""
        return f"{self.task}{location}: {self.message}{repeats}"


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """Where a service stands. ``failed`` says why it will never converge, "" while it may.

    ``rolled_back`` says that an update was or is being rolled back by itself, and why, while that
    is known. Of a job, ``running`` are the tasks that have completed. ``updated`` are the tasks
    that are of the present version, while an update goes on. ``endings`` are those that ended with
    success and are not started again: they are as asked, and do not run.
    """

    name: str
    desired: int
    running: int
    others: Mapping[str, int] = field(default_factory=dict)
    problems: Sequence[TaskProblem] = ()
    endings: Sequence[TaskProblem] = ()
    #: The verdict of the manager.
    runs_as_asked: bool = False
    failed: str = ""
    updating: bool = False
    updated: int = 0
    #: Some run, and all that is missing are tasks that no node has room for.
    short: bool = False
    #: It is short, and nothing was asked of it that would need more room: nobody waits for that.
    released: bool = False
    rolled_back: str = ""
    job: bool = False
    #: It is a job that runs on a schedule, and not now.
    scheduled: bool = False
    #: Its spec wants no task at all.
    idle: bool = False
    #: It has no task until it is needed.
    asleep: bool = False
    #: What a user should know of tasks that run.
    remarks: Sequence[TaskProblem] = ()
    #: Tasks that start or run, and whose health check fails.
    failing_checks: Sequence[TaskProblem] = ()
    #: How many tasks may still run on nodes that are down, by their names.
    unheard: Mapping[str, int] = field(default_factory=dict)
    #: Since when all of its tasks are as they are, by the clocks of their nodes; None if unknown.
    since: dt.datetime | None = None
    #: Where its release stands, if it has one; and whether the command leaves it there.
    step: str = ""
    ends_in_step: bool = False

    @property
    def converged(self) -> bool:
        """Whether a command has nothing left to wait for."""
        return not self.failed and (self.runs_as_asked or self.released or self.ends_in_step)

    @property
    def troubles(self) -> list[TaskProblem]:
        """Its problems, then the failing checks that these do not quote already."""
        messages = {problem.task: problem.message for problem in self.problems}
        checks = (c for c in self.failing_checks if c.message not in messages.get(c.task, ""))
        return [*self.problems, *checks]

    @property
    def started(self) -> bool:
        """Whether the container of each task has started; it may not be healthy yet."""
        up = self.running + len(self.endings) + self.others.get("starting", 0)
        return not self.failed and (self.ends_in_step or not self.updating) and up >= self.desired

    @property
    def line(self) -> str:
        """``2/4  1 preparing · 1 starting``: no times in it, so that equal lines mean no change."""
        others = " · ".join(f"{n} {state}" for state, n in self.others.items())
        return f"{self.progress}/{self.desired}  {self.step or others or self.goal}".rstrip()

    @property
    def progress(self) -> int:
        """How many tasks are as they shall be in the end."""
        return self.updated if self.updating and not self.step else self.running

    @property
    def goal(self) -> str:
        """What its tasks are once all is well."""
        if self.scheduled:
            return "scheduled"
        return "updating" if self.updating else "completed" if self.job else "running"

    @property
    def count(self) -> str:
        """``2 of 4 tasks run``."""
        return f"{self.running} of {self.desired} tasks {'have completed' if self.job else 'run'}"


def fetch_progress(
    client: Client, name: str, *, detailed: bool = False
) -> tuple[Json, ServiceProgress]:
    """A service and where it stands."""
    query = {"health": "why" if detailed else "true"}
    service = client.get(f"/services/{quote_segment(name)}", query)
    if "Health" not in service:
        service["Health"] = _legacy_health(client, service)
    return service, parse_progress(service)


def _legacy_health(client: Client, service: Json) -> Json:
    """What a manager of release 0.1 would report if it could."""
    from swarmlet.api.core.legacy_health import health_of  # slow to import, and rarely needed

    owned = {"service": [service["ID"]]}
    # Outdated tasks count only during an update, and after one that failed.
    completed = service.get("UpdateStatus", {}).get("State", "completed") == "completed"
    others = () if completed else client.get("/tasks", encode_filters(**owned))
    up_to_date = client.get("/tasks", encode_filters(**owned, **{"_up-to-date": ["true"]}))
    return health_of(service, client.get("/nodes"), up_to_date, others)


def parse_progress(service: Json) -> ServiceProgress:
    """What a manager says of a service that was asked for with its health."""
    health, spec = service["Health"], service["Spec"]
    checks = [_parse_problem(check) for check in health.get("FailingChecks", ())]
    if health["State"] == "scheduled":
        return ServiceProgress(
            spec["Name"], 0, 0, runs_as_asked=True, idle=True, scheduled=True, failing_checks=checks
        )
    mode, job = spec.get("Mode") or {}, service.get("JobStatus") is not None
    running, desired = health["RunningTasks"], health["DesiredTasks"]
    if job:
        running = health["CompletedTasks"]
        total = (mode.get("ReplicatedJob") or {}).get("TotalCompletions")
        desired = desired + running if total is None else total
    reasons, labels = health["Reasons"], spec.get("Labels") or {}
    is_partial = health["State"] == "waiting" and running > 0
    failed = sum(reason["Cause"] == "failed" for reason in reasons)
    return ServiceProgress(
        name=str(spec["Name"]),
        desired=desired,
        running=running,
        others=_sort_by_state(health["OtherTasks"]),
        problems=[_parse_problem(reason) for reason in reasons if reason["Cause"] != "ended"],
        endings=[_parse_problem(reason) for reason in reasons if reason["Cause"] == "ended"],
        failed=_pause_message(service) or _failure_message(failed, desired),
        runs_as_asked=health["Converged"],
        asleep=labels.get(scaling.CURRENT_LABEL) == "0" and scaling.MIN.read(labels) == 0,
        updating=health["State"] == "updating",
        updated=health["UpdatedTasks"],
        short=is_partial,
        released=is_partial and _is_rolled_out(service),
        rolled_back=_rollback_message(service),
        job=job,
        idle=(mode.get("Replicated") or {}).get("Replicas") == 0,
        remarks=_group_warnings(str(spec["Name"]), health["Remarks"]),
        failing_checks=checks,
        unheard=health["UnheardNodes"],
        since=ago.parse_timestamp(health["Since"]),
        step=service["UpdateStatus"]["Message"] if "Release" in health else "",
        ends_in_step=health.get("Release", {}).get("AwaitsPromotion", False),
    )


def _sort_by_state(others: Mapping[str, int]) -> dict[str, int]:
    """Numbers of tasks by state, in the order in which a task goes through them."""
    return {state: others[state] for state in (*ORDER, "waiting") if others.get(state)}


def _parse_problem(reason: Json) -> TaskProblem:
    ident = reason["TaskID"] if reason["TaskState"] in ("failed", "complete") else ""
    message = reason["Message"] or reason["TaskState"]
    placeless = reason["Cause"] == "no-place"
    missing = reason.get("Lacking", ())  # earlier managers do not say it
    return TaskProblem(
        reason["Task"], reason["Node"], message, reason["Times"], ident, placeless, missing
    )


def _group_warnings(name: str, warnings: Sequence[Json]) -> list[TaskProblem]:
    """One for all tasks whose nodes say the same."""
    hosts: dict[str, set[str]] = {}
    for warning in warnings:
        hosts.setdefault(warning["Message"], set()).add(warning["Node"])
    return [
        TaskProblem(name, ", ".join(sorted(hostnames)), message)
        for message, hostnames in hosts.items()
    ]


def _pause_message(service: Json) -> str:
    status = service.get("UpdateStatus") or {}
    operation = {"paused": "update", "rollback_paused": "rollback"}.get(status.get("State", ""))
    return f"the {operation} was paused: {status.get('Message', '')}" if operation else ""


def _failure_message(failed: int, desired: int) -> str:
    return f"{failed} of {desired} tasks failed and will not be started again" if failed else ""


def _rollback_message(service: Json) -> str:
    if not service["Health"]["RolledBackByItself"]:
        return ""
    status = service["UpdateStatus"]
    if status.get("Message", "").startswith("update rolled back in "):
        return "the update was " + str(status["Message"]).removeprefix("update ")
    suffix = f": {status.get('Message', '')}" if status["State"] == "rollback_started" else ""
    return f"the update was rolled back{suffix}"


def _is_rolled_out(service: Json) -> bool:
    """Whether an update has reached all tasks, and did not ask for more of them."""
    before = ((service.get("PreviousSpec") or {}).get("Mode") or {}).get("Replicated") or {}
    current = (service["Spec"].get("Mode") or {}).get("Replicated") or {}
    grown = current.get("Replicas", 1) > before.get("Replicas", 1)
    state = (service.get("UpdateStatus") or {}).get("State")
    return state in ("completed", "rollback_completed") and not grown
