"""Carries out the open runs of a scheduled job: creates and stops their tasks, and ends them.

The progress of a run is read from its tasks, which the reaper keeps while the run is open. Runs
that overlap share slots, so that ``{{.Task.Slot}}`` means the same in each.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import chain

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.decision import (
    change_commands,
    earlier,
    is_far_ahead,
    short_reason,
    shut_down,
)
from swarmlet.control.sidecars.status import suits_group
from swarmlet.model import causes, older_texts
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.model.quantities import format_duration
from swarmlet.model.schedules.labels import SchedulePolicy
from swarmlet.model.schedules.runs import JobRun, RunState
from swarmlet.model.specs import Availability
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask
from swarmlet.state.store import SlotKey, StoreView
from swarmlet.state.task_claims import may_run


class RunReconciler:
    """Collects the ``commands`` for the tasks of runs, at most ``limit`` new tasks for each."""

    def __init__(
        self,
        view: StoreView,
        service: Service,
        policy: SchedulePolicy,
        now: Instant,
        limit: int,
    ) -> None:
        self.commands: list[AnyCommand] = []
        self.wake_at: Instant | None = None
        self._view = view
        self._service = service
        self._policy = policy
        self._now = now
        self._limit = limit

    def reconcile(self, run: JobRun, new_id: Callable[[], str]) -> JobRun:
        """Advance an open run by one step, and return its new record."""
        slots = self._tasks_by_slot(run)
        results = [max(tasks, key=_result_rank) for tasks in slots.values()]
        done = {task.slot_key for task in results if task.status.state is TaskState.COMPLETE}
        wanted = set[SlotKey]()  # a run that is being stopped starts nothing
        if run.state is RunState.RUNNING:
            wanted = self._slots_to_fill() - done
        # A task that was told to stop fills its slot until it has stopped. Otherwise the same work
        # would be done twice at once, or the run would end while it goes on.
        live = [
            task
            for task in chain.from_iterable(slots.values())
            if task.is_active or may_run(self._view, task)
        ]
        starts: dict[SlotKey, Instant] = {}
        for key in sorted(wanted - {task.slot_key for task in live}):
            start = self._next_start(slots[key])
            if start is not None:
                starts[key] = start

        # This comes before the time limit, or a run that completed while the cluster had no leader
        # would count as timed out.
        if not live and not starts:
            return self._final_record(run, results)
        if run.state is RunState.RUNNING:
            limited = self._apply_time_limit(run)
            if limited is not run:
                return limited  # the next step acts on the new record; no task starts meanwhile
        self._stop_unwanted(run, live, wanted, done)
        self._start_due(run, starts, len(live), new_id)
        return run

    def _tasks_by_slot(self, run: JobRun) -> defaultdict[SlotKey, list[Task]]:
        """The tasks of one run. Their slots may also hold tasks of other runs."""
        slots: defaultdict[SlotKey, list[Task]] = defaultdict(list)
        for task in self._view.tasks_of_service(self._service.id):
            if task.job_iteration == run.number:
                slots[task.slot_key].append(task)
        return slots

    def _start_due(
        self, run: JobRun, starts: dict[SlotKey, Instant], live: int, new_id: Callable[[], str]
    ) -> None:
        """Create tasks in the slots whose start has come, as far as the run has room for them."""
        due: list[SlotKey] = []
        for key, start in starts.items():
            if start <= self._now:
                due.append(key)
            else:  # no change of the state marks the end of a retry delay
                self.wake_at = earlier(self.wake_at, start)
        room = self._room_for_tasks(run, live)
        tasks = tuple(NewTask(id=new_id(), slot=slot, node_id=node) for _, slot, node in due[:room])
        if tasks:
            self.commands.append(
                CreateTasks(
                    service_id=self._service.id,
                    spec_version=self._service.spec_version,
                    tasks=tasks,
                    run=run.number,
                )
            )

    def _apply_time_limit(self, run: JobRun) -> JobRun:
        """Mark a run as stopping if its time limit has passed. Waiting and retries count too."""
        limit = self._policy.timeout
        if not limit:
            return run
        deadline = Instant(run.started_at + limit)
        if is_far_ahead(deadline, limit, self._now):  # the clock was set back
            return replace(run, started_at=self._now)
        if self._now < deadline:
            self.wake_at = earlier(self.wake_at, deadline)
            return run
        message = f"time limit of {format_duration(limit)} exceeded"
        if reason := waiting_reason(self._view, self._service):
            message += f" while a task waited: {reason}"
        return replace(run, state=RunState.STOPPING, timed_out=True, message=message)

    def _slots_to_fill(self) -> set[SlotKey]:
        ident = self._service.id
        spec = self._service.spec
        if not spec.is_global:
            # Users see the slots of jobs from 0, and expect those of the mode replicated from 1.
            first = 1 if spec.is_job else 2
            return {(ident, first + index, "") for index in range(self._policy.tasks)}
        return {
            (ident, 0, node.id)
            for node in self._view.nodes()
            if node.status.state is not NodeState.DOWN
            and node.spec.availability is Availability.ACTIVE
            and suits_group(self._view, self._service, node)
        }

    def _stop_unwanted(
        self, run: JobRun, live: Sequence[Task], wanted: set[SlotKey], done: set[SlotKey]
    ) -> None:
        """Stop a run's surplus tasks. A started task may finish on a paused node or an old spec."""
        stops = [
            shut_down(task.id)
            for task in live
            if task.is_active
            if run.state is RunState.STOPPING
            or task.slot_key in done
            or (task.slot_key not in wanted and task.status.state < TaskState.ASSIGNED)
            or (task.status.state < TaskState.READY and self._is_outdated(task))
        ]
        self.commands += change_commands(stops[: self._limit])

    def _is_outdated(self, task: Task) -> bool:
        """Whether a task's spec or ports differ from the service's current ones."""
        service = self._service
        if task.spec_version == service.spec_version:
            return False
        return (task.spec, task.ports) != (service.spec.template, service.ports)

    def _next_start(self, attempts: Sequence[Task]) -> Instant | None:
        """When a job's slot gets its next task, after the retry delay; None if no retry is left."""
        failed = list(filter(restart.ended_by_itself, attempts))
        if len(failed) > self._policy.retries:
            return None
        failures = [task.ended_at for task in failed if not self._is_outdated(task)]
        if not failures or max(failures) > self._now:  # the latter: the clock was set back
            return self._now
        return Instant(max(failures) + restart_policy(self._service.spec.task_template).delay)

    def _room_for_tasks(self, run: JobRun, live: int) -> int:
        """How many more tasks a run may start; 0 while too many earlier runs still have tasks."""
        view = self._view
        service = self._service
        stopping = (task for task in view.stopping_tasks(service.id) if may_run(view, task))
        earlier_runs = {
            number
            for task in (*view.active_tasks(service.id), *stopping)
            if (number := task.job_iteration or 0) < run.number
        }
        if len(earlier_runs) >= max_runs(self._policy):
            return 0
        if service.spec.is_global:
            return self._limit
        return max(0, min(self._limit, self._policy.parallelism - live))

    def _final_record(self, run: JobRun, results: Sequence[Task]) -> JobRun:
        """The final record of a run, from its last failed task, or else from its last task."""
        failed = [task for task in results if task.status.state is not TaskState.COMPLETE]
        task = max(failed or results, key=lambda task: (task.status.at, task.id), default=None)
        if run.state is RunState.STOPPING:
            # The message already says why it was stopped; the exits of its tasks follow from that.
            # A time limit is a failure, or a job that always hangs would never count as failed.
            run = replace(run, state=RunState.FAILED if run.timed_out else RunState.STOPPED)
        elif task is None:  # nothing has failed, but the work was not done either
            run = replace(run, state=RunState.FAILED, message="no node can run it")
        elif failed:
            message = short_reason(task) or "its node is no longer available"
            if len(results) > 1:
                message = f"{len(failed)} of {len(results)} tasks: {message}"
            only_exit_code = len(results) == 1 and causes.is_plain_exit(task.status)
            run = replace(
                run, state=RunState.FAILED, message=message, only_exit_code=only_exit_code
            )
        else:
            run = replace(run, state=RunState.COMPLETE)
        if task is None:
            return replace(run, ended_at=self._now)

        # The tasks' own times count, or a time without a leader would count as part of the run.
        ends = (t.status.at if t.status.state.ended else self._now for t in results)
        return self._with_result_of(task, replace(run, ended_at=max(ends)))

    def _with_result_of(self, task: Task, run: JobRun) -> JobRun:
        """Copy a task's node and exit code into its run, which outlasts the task."""
        node = self._view.node(task.node_id)
        exit_code = None
        if task.status.container is not None and task.status.state.ended:
            exit_code = task.status.container.exit_code
        return replace(
            run,
            task_id=task.id,
            node=node.hostname if node else "",
            exit_code=exit_code,
            # None asks the leader to read the log, and the reaper to keep the task until then.
            log=None if task.container_id else "",
        )


def max_runs(policy: SchedulePolicy) -> int:
    return 2 if policy.overlap == "allow" else 1


def has_only_exit_code(run: JobRun) -> bool:
    """Whether the message of a run says no more than its exit code."""
    if run.only_exit_code is None:
        return older_texts.run_has_only_exit_code(run.message, run.exit_code)
    return run.only_exit_code


def waiting_reason(view: StoreView, service: Service) -> str:
    """Why a task of a job has not started; "" if none gives a reason."""
    tasks = (t for t in view.active_tasks(service.id) if t.status.state < TaskState.RUNNING)
    return next((task.status.err for task in tasks if task.status.err), "")


def _result_rank(task: Task) -> tuple[bool, bool, int]:
    """A sort key for a slot's tasks; the highest one decides whether the slot succeeded."""
    return task.status.state is TaskState.COMPLETE, restart.ended_by_itself(task), task.version
