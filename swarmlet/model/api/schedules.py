"""The routes of scheduled jobs and their runs."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.schedules.runs import RunState

JobState = Literal["scheduled", "waiting", "running", "suspended", "stopped", "inactive"]


class RunReport(ApiBody, frozen=True, kw_only=True):
    number: int
    state: Annotated[str, documented_as(RunState)]
    #: How many runs in a row it stands for, if they were skipped or missed.
    times: int = 1
    #: "" for a run that was started by hand.
    due_at: str = ""
    started_at: str
    #: In nanoseconds; None until it has ended.
    duration: int | None = None
    message: str = ""
    timed_out: bool = False
    task_id: str = ""
    node: str = ""
    exit_code: int | None = None
    #: The message only repeats the exit code. Absent before 0.5.
    only_exit_code: bool | UnsetType = UNSET


class LoggedRun(RunReport, frozen=True, kw_only=True):
    #: The end of its log; None until that is stored.
    log: str | None = None


class JobReport(ApiBody, frozen=True, kw_only=True):
    id: str
    name: str = ""
    schedule: str
    zone: str
    state: Annotated[str, documented_as(JobState)]
    #: "" if none is due.
    next_run: str = ""
    last_run: RunReport | None = None


class JobHistory(JobReport, frozen=True, kw_only=True):
    #: The newest first.
    runs: tuple[LoggedRun, ...] = ()
    #: Why a task of its present run has not started; "" if none waits.
    waiting: str = ""


_JOB: Final = "/swarmlet/jobs/{id}"
_DEPLOY: Final = Permission.DEPLOY

LIST: Final = TypedRoute("GET", "/swarmlet/jobs", Permission.VIEW, Nothing, list[JobReport], "0.2")
SHOW: Final = TypedRoute("GET", _JOB, Permission.VIEW, Nothing, JobHistory, "0.2")
RUN: Final = TypedRoute("POST", f"{_JOB}/run", _DEPLOY, Nothing, RunReport, "0.2", 201)
STOP: Final = TypedRoute("POST", f"{_JOB}/stop", _DEPLOY, Nothing, Nothing, "0.2")
SUSPEND: Final = TypedRoute("POST", f"{_JOB}/suspend", _DEPLOY, Nothing, Nothing, "0.2")
RESUME: Final = TypedRoute("POST", f"{_JOB}/resume", _DEPLOY, Nothing, Nothing, "0.2")
