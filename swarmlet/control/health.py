"""Does a service run as asked, and if not, why? The one answer for all who ask; read off its tasks.

A slot (:attr:`.objects.Task.slot_key`) runs if one of its tasks runs and shall. So the two tasks of
a slot in a start-first update count once, and the old one counts until it is replaced.
The store knows which slots simply run; only the others are looked at closely.
"""

import enum
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from swarmlet.clock import Instant
from swarmlet.control import lost_nodes, restart, updater
from swarmlet.control.filters import belongs
from swarmlet.control.places import is_placeless
from swarmlet.control.template import Template
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.state.store import SlotKey, View

_FAILURES: Final = frozenset({TaskState.FAILED, TaskState.REJECTED})

_Slots = dict[SlotKey, list[Task]]


class State(enum.StrEnum):
    """What a service does, in a word; the first that is true of it."""

    PAUSED = "paused"
    UPDATING = "updating"
    FAILED = "failed"
    RUNNING = "running"
    #: What does not run has ended with success, and is not started again.
    ENDED = "ended"
    #: All tasks of a job have completed.
    COMPLETE = "complete"
    #: Only tasks are missing that no node has room for.
    WAITING = "waiting"
    STARTING = "starting"


class Cause(enum.StrEnum):
    """Why a slot does not run, or why its replacement does not."""

    #: No node has room for it.
    NO_PLACE = "no-place"
    #: It is on its way, and has something to say.
    STARTING = "starting"
    #: It failed, and is started again.
    FAILING = "failing"
    #: It ended with success, and is started again.
    RESTARTING = "restarting"
    #: It failed, and its restart policy does not start it again.
    FAILED = "failed"
    #: It ended with success, and its restart policy does not start it again.
    ENDED = "ended"


class Reason(msgspec.Struct, frozen=True):
    """Why one slot does not run: what ``task`` says, and how often it came to that."""

    cause: Cause
    task: Task
    times: int = 1

    @property
    def message(self) -> str:
        """The reason for a user, in one line."""
        if self.cause is Cause.RESTARTING:
            return "ended with exit code 0, and is started again"
        return " ".join(self.task.status.err.split()) or self.task.status.state.word


class Counts(msgspec.Struct, frozen=True):
    """Of a job ``wanted`` are the tasks at a time, and ``completed`` those that are done."""

    running: int
    wanted: int
    completed: int = 0


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """Where a service stands.

    ``updated`` are the slots that run the present version. ``others`` counts what does not run by
    what it does; ``ended`` are those of them whose work is done. ``automatic``: the cluster began
    the rollback that is going on, or was the last. ``since`` is when the last of its tasks came up.
    ``remarks`` are running tasks whose node has something to say of them. ``unheard`` are tasks
    that may still run on nodes that are down; they count nowhere else.
    """

    state: State
    counts: Counts
    updated: int = 0
    ended: int = 0
    others: Mapping[str, int] = {}
    reasons: Sequence[Reason] = ()
    automatic: bool = False
    since: Instant = Instant(0)
    remarks: Sequence[Task] = ()
    unheard: Sequence[Task] = ()

    @property
    def main_reason(self) -> Reason | None:
        """The reason to show if there is room for only one: a failure before a wait."""
        reasons = (reason for reason in self.reasons if reason.cause is not Cause.ENDED)
        return max(reasons, key=lambda reason: _is_failure(reason.task), default=None)


def count(view: View, service: Service) -> Counts:
    """How many tasks of a service run, and how many shall."""
    if service.job_status is not None:
        return _count_job(view, service)
    return _count(view, service, *_slots(view, service))


def _count(view: View, service: Service, steady: Collection[Task], slots: _Slots) -> Counts:
    running = len(steady) + sum(any(map(_runs, tasks)) for tasks in slots.values())
    wanted = service.spec.replicas
    if service.spec.is_global:
        wanted = len(steady) + sum(_is_wanted(view, service, tasks) for tasks in slots.values())
    return Counts(running, wanted)


def judge(view: View, service: Service) -> Health:
    """Where a service stands, and why."""
    if service.job_status is not None:
        return _judge_job(view, service)
    steady, slots = _slots(view, service)
    counts, template = _count(view, service, steady, slots), Template(view, service)
    slots = _filled(view, service, slots, service.spec.replicas - len(steady))
    others = Counter(_word(service, tasks) for tasks in slots.values())
    del others["running"]
    if not service.spec.is_global and counts.wanted > len(steady) + len(slots):
        others["waiting"] += counts.wanted - len(steady) - len(slots)
    reasons = [reason for tasks in slots.values() for reason in _reasons(service, tasks)]
    automatic = updater.is_automatic_rollback(service)
    if automatic and not reasons:
        reasons = list(_last_failure(view.tasks_of_service(service.id)))
    up = [task for tasks in slots.values() for task in tasks if _runs(task)]
    ended = others["complete"]
    return Health(
        state=_state(service, counts, ended, [reason.cause for reason in reasons]),
        counts=counts,
        updated=template.count(steady) + len({task.slot_key for task in up if template.fits(task)}),
        ended=ended,
        others={word: number for word, number in others.items() if number},
        reasons=reasons,
        automatic=automatic,
        since=max(map(attrgetter("running_at"), (*steady, *up)), default=Instant(0)),
        remarks=[task for task in up if task.status.err],
        unheard=_unheard(view, service),
    )


def _state(service: Service, counts: Counts, ended: int, causes: Sequence[Cause]) -> State:
    missing = counts.wanted - counts.running - ended
    if updater.paused(service):
        return State.PAUSED
    if updater.in_progress(service):
        return State.UPDATING
    if Cause.FAILED in causes:
        return State.FAILED
    if missing <= 0:
        return State.ENDED if ended else State.RUNNING
    without_place = causes.count(Cause.NO_PLACE)
    return State.WAITING if without_place >= missing else State.STARTING


# --- slots --------------------------------------------------------------------------------------


def _tasks(view: View, service: Service) -> Iterator[Task]:
    """The tasks of a service. One on a node that is down does not count as wanted."""
    return (lost_nodes.shown(view, task) for task in view.tasks_of_service(service.id))


def _unheard(view: View, service: Service) -> list[Task]:
    down = view.down_nodes()
    tasks = view.tasks_of_service(service.id) if down else ()
    return [
        task for task in tasks if task.node_id in down and task.status.state is TaskState.RUNNING
    ]


def _slots(view: View, service: Service) -> tuple[Collection[Task], _Slots]:
    """The tasks of slots that simply run; and the other slots, without what is to be forgotten."""
    steady: Collection[Task] = view.steady_slots(service.id).values()
    keys = list(view.unsteady_slots(service.id))
    if down := view.down_nodes():
        keys += [task.slot_key for task in steady if task.node_id in down]
        steady = [task for task in steady if task.node_id not in down]
    slots: _Slots = {}
    for key in keys:
        for task in view.tasks_in_slot(key):
            if task.desired < TaskState.REMOVE:
                shown = lost_nodes.shown(view, task) if task.node_id in down else task
                slots.setdefault(key, []).append(shown)
    return steady, slots


def _filled(view: View, service: Service, slots: _Slots, replicas: int) -> _Slots:
    """The slots that count: those with a wanted task, then those whose task ended by itself."""
    live = {key: tasks for key, tasks in slots.items() if any(task.wanted for task in tasks)}
    ended = {
        key: tasks
        for key, tasks in slots.items()
        if key not in live and (last := restart.newest(tasks)) and restart.ended_by_itself(last)
    }
    if service.spec.is_global:
        found = live | {k: t for k, t in ended.items() if _may_return(view, service, t)}
    else:
        room = max(0, replicas - len(live))
        found = live | dict(sorted(ended.items())[:room])
    return dict(sorted(found.items()))


def _runs(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING and task.wanted


def _is_wanted(view: View, service: Service, tasks: Sequence[Task]) -> bool:
    """Whether a global service has a task on a node, or is about to have one."""
    node = view.node(tasks[0].node_id)
    if node is None:
        return False
    if any(task.wanted for task in tasks):
        return True
    last = restart.newest(tasks)
    ended = last is not None and restart.ended_by_itself(last)
    return ended and not _is_over(service, tasks) and _may_return(view, service, tasks)


def _may_return(view: View, service: Service, tasks: Sequence[Task]) -> bool:
    node = view.node(tasks[0].node_id)
    return node is not None and node.schedulable and belongs(service.spec.task_template, node)


def _is_over(service: Service, tasks: Iterable[Task]) -> bool:
    """Whether the restart policy starts nothing more in a slot whose last task ended."""
    policy, version = restart_policy(service.spec.task_template), service.spec_version
    return restart.next_start(policy, tasks, spec_version=version, now=Instant(0)) is None


# --- words and reasons --------------------------------------------------------------------------


def _coming(tasks: Iterable[Task]) -> Task | None:
    """The newest task of a slot that is wanted and does not run."""
    return restart.newest(task for task in tasks if task.wanted and not _runs(task))


def _word(service: Service, tasks: Sequence[Task]) -> str:
    """What a slot does."""
    if any(map(_runs, tasks)):
        return "running"
    coming, last = _coming(tasks), restart.newest(tasks)
    if coming is not None:
        return coming.status.state.word
    if last is None or not _is_over(service, tasks):
        return "waiting"
    return "complete" if last.status.state is TaskState.COMPLETE else "failed"


def _reasons(service: Service, tasks: Sequence[Task]) -> Iterator[Reason]:
    """Why a slot, or what shall replace its task, does not run."""
    coming = _coming(tasks)
    if coming is None and any(map(_runs, tasks)) and not service.spec.is_job:
        return
    last = restart.newest(tasks)
    attempts = [task for task in tasks if task.spec_version == service.spec_version]
    failures = [task for task in attempts if _is_failure(task)]
    exits = [task for task in attempts if task.status.state is TaskState.COMPLETE]
    if coming is not None and coming.status.err:
        placeless = is_placeless(coming)
        yield Reason(Cause.NO_PLACE if placeless else Cause.STARTING, coming)
    elif coming is None and last is not None and _is_over(service, tasks):
        failed = last.status.state is not TaskState.COMPLETE
        yield Reason(Cause.FAILED if failed else Cause.ENDED, last, max(1, len(failures)))
    elif last := restart.newest(failures + exits):
        cause, alike = (Cause.FAILING, failures) if _is_failure(last) else (Cause.RESTARTING, exits)
        yield Reason(cause, last, len(alike))


def _is_failure(task: Task) -> bool:
    return task.status.state in _FAILURES


def _last_failure(tasks: Iterable[Task]) -> Iterator[Reason]:
    """After a rollback the tasks that failed are of a version that is no more."""
    if last := restart.newest(filter(_is_failure, tasks)):
        yield Reason(Cause.FAILING, last)


# --- jobs ---------------------------------------------------------------------------------------


def _execution(view: View, service: Service) -> list[Task]:
    """The tasks of a job's present execution."""
    status = service.job_status
    tasks = _tasks(view, service)
    return [task for task in tasks if status and task.job_iteration == status.iteration]


def _count_job(view: View, service: Service) -> Counts:
    """Wanted are the tasks at a time; of a global job, the nodes that have yet to complete one."""
    tasks = _execution(view, service)
    done = {task.slot_key for task in tasks if task.status.state is TaskState.COMPLETE}
    tried = {task.slot_key for task in tasks if task.wanted or restart.ended_by_itself(task)}
    job = service.spec.mode.replicated_job
    wanted = len(tried - done) if job is None else job.max_concurrent or 0
    return Counts(sum(map(_runs, tasks)), wanted, len(done))


def total(service: Service, counts: Counts) -> int:
    """How many tasks of a job shall complete."""
    job = service.spec.mode.replicated_job
    return counts.wanted + counts.completed if job is None else job.total_completions or 0


def _judge_job(view: View, service: Service) -> Health:
    """A job is where it shall be when a task of each slot has completed."""
    counts = _count_job(view, service)
    slots: defaultdict[SlotKey, list[Task]] = defaultdict(list)
    for task in _execution(view, service):
        slots[task.slot_key].append(task)
    open_ = [
        tasks
        for _, tasks in sorted(slots.items())
        if not any(task.status.state is TaskState.COMPLETE for task in tasks)
    ]
    others = Counter(_word(service, tasks) for tasks in open_)
    others["waiting"] += max(0, total(service, counts) - counts.completed - len(open_))
    reasons = [reason for tasks in open_ for reason in _reasons(service, tasks)]
    causes = [reason.cause for reason in reasons]
    state = State.STARTING
    if counts.completed >= total(service, counts):
        state = State.COMPLETE
    elif Cause.FAILED in causes:
        state = State.FAILED
    elif counts.running:
        state = State.RUNNING
    elif Cause.NO_PLACE in causes:
        state = State.WAITING
    return Health(
        state=state,
        counts=counts,
        others={word: number for word, number in others.items() if number},
        reasons=reasons,
        unheard=_unheard(view, service),
    )
