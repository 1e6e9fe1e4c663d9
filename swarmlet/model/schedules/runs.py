"""The stored status of a scheduled job: its position in the schedule, and its runs."""

import enum
from typing import Final

import msgspec

from swarmlet.runtime.clock import Instant

#: How many ended runs of a job are kept, and how much of the end of each run's log.
RUNS_KEPT: Final = 20
LOG_LINES: Final = 20
LOG_BYTES: Final = 2_048


class RunState(enum.StrEnum):
    RUNNING = "running"
    STOPPING = "stopping"
    COMPLETE = "complete"
    FAILED = "failed"
    STOPPED = "stopped"
    #: An earlier run had not ended.
    SKIPPED = "skipped"
    #: The cluster had no leader at the due time.
    MISSED = "missed"
    #: The service is no job, and was restarted.
    RESTARTED = "restarted"


class JobRun(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One run of a scheduled job. Its tasks have ``number`` as their ``job_iteration``.

    ``due_at`` is 0 if a user started it. ``times`` counts skipped runs in a row, which share one
    record. ``task_id`` is the task that ``node``, ``exit_code`` and ``log`` come from; ``log`` is
    None until the leader has read it. ``timed_out``: its time limit stops it, so it fails.
    """

    number: int
    state: RunState
    started_at: Instant
    due_at: Instant = Instant(0)
    ended_at: Instant = Instant(0)
    times: int = 1
    message: str = ""
    task_id: str = ""
    node: str = ""
    exit_code: int | None = None
    log: str | None = ""
    timed_out: bool = False
    #: If a task has failed the run: whether the message only repeats ``exit_code``. Since format 9.
    only_exit_code: bool | None = None

    @property
    def is_open(self) -> bool:
        return self.state in {RunState.RUNNING, RunState.STOPPING}

    @property
    def summary(self) -> str:
        """One line about the run, such as ``run 7 failed: non-zero exit (1)``."""
        state = "started" if self.state is RunState.RUNNING else self.state
        return f"run {self.number} {state}{f': {self.message}' if self.message else ''}"


class ScheduleCursor(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A job's progress in its cron schedule: no run is due any more up to ``handled_until``.

    ``schedule`` is the cron expression with its time zone, and "" while no runs are started.
    ``suspended`` is set by ``job suspend``.
    """

    schedule: str = ""
    handled_until: Instant = Instant(0)
    suspended: bool = False


class ScheduleStatus(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A scheduled job's status. ``runs`` are in order; ``totals`` counts ended runs by state."""

    version: int = 0
    cursor: ScheduleCursor = ScheduleCursor()
    runs: tuple[JobRun, ...] = ()
    totals: dict[RunState, int] = {}

    def run(self, number: int | None) -> JobRun | None:
        return next((run for run in reversed(self.runs) if run.number == number), None)

    def last(self, *states: RunState) -> JobRun | None:
        """The newest run in one of these states."""
        return next((run for run in reversed(self.runs) if run.state in states), None)
