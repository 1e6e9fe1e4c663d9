"""Computes a node's peak usage in each five-minute interval from its samples. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.agent.core.counters import UsageCounters, most_memory_between, usage_between
from swarmlet.agent.usage import TaskStep, UsageStep
from swarmlet.model.dashboard import PAST_STEP
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.peaks import PEAK_WINDOW, PeakWindow, ServicePeak, window_start
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import SECOND, Instant

#: A task that is younger than this at its first sample has had all its peaks in that step.
_JUST_STARTED: Final = 2 * PAST_STEP

#: A rise is sharp if it exceeds a tenth of the earlier peak, and these amounts on top of that.
_SHARP_CPU: Final = SECOND // 4
_SHARP_MEMORY: Final = 16 << 20


def step_peaks(step: UsageStep) -> PeakWindow:
    """Turn one sample of usage into a record of peaks for the interval that contains it."""
    by_service = defaultdict[str, list[TaskStep]](list)
    for task_step in step.tasks:
        by_service[task_step.task.service_id].append(task_step)
    services = [_service_peak(step.at, steps) for steps in by_service.values()]
    for task in step.ended_out_of_memory:
        services.append(ServicePeak(task.service_name, _stack_of(task), out_of_memory=True))
    start = window_start(step.at)
    return PeakWindow(start, step.host.cpu, step.host.memory, _merge_services(services))


def _service_peak(at: Instant, steps: Sequence[TaskStep]) -> ServicePeak:
    cpu = memory = task_memory = largest_spike = 0
    out_of_memory = False
    for step in steps:
        start = _counters_at_start(at, step)
        most = most_memory_between(start, step.after)
        cpu += usage_between(step.before, step.after).cpu
        memory += step.after.memory
        task_memory = max(task_memory, most)
        # Only one spike is added: nothing says that those of several tasks came at once.
        largest_spike = max(largest_spike, most - step.after.memory)
        out_of_memory |= step.after.memory_kills > start.memory_kills
    task = steps[0].task
    return ServicePeak(
        name=task.service_name,
        stack=_stack_of(task),
        cpu=cpu,
        memory=memory + largest_spike,
        task_memory=task_memory,
        samples=1 << (at % PEAK_WINDOW // PAST_STEP),
        out_of_memory=out_of_memory,
    )


def _counters_at_start(at: Instant, step: TaskStep) -> UsageCounters:
    if step.before is not None:
        return step.before
    if step.started_at > at - _JUST_STARTED:
        return UsageCounters(at=step.after.at)
    # The daemon has adopted it, and the kernel's peak may be weeks old.
    return step.after


def _stack_of(task: Assignment) -> str:
    return task.service_labels.get(STACK_LABEL, "")


def merge_windows(old: PeakWindow, new: PeakWindow) -> PeakWindow:
    """Merge two records of peak usage by taking the maxima, so repeating it is harmless."""
    return PeakWindow(
        start=new.start,
        cpu=max(old.cpu, new.cpu),
        memory=max(old.memory, new.memory),
        services=_merge_services((*old.services, *new.services)),
    )


def _merge_services(peaks: Iterable[ServicePeak]) -> tuple[ServicePeak, ...]:
    merged: dict[tuple[str, str], ServicePeak] = {}
    for new in peaks:
        old = merged.get((new.name, new.stack), new)
        merged[new.name, new.stack] = ServicePeak(
            name=new.name,
            stack=new.stack,
            cpu=max(old.cpu, new.cpu),
            memory=max(old.memory, new.memory),
            task_memory=max(old.task_memory, new.task_memory),
            samples=old.samples | new.samples,
            out_of_memory=old.out_of_memory or new.out_of_memory,
        )
    return tuple(merged.values())


def sharp_rises(known: PeakWindow, step: PeakWindow) -> PeakWindow | None:
    """The peaks of a new sample that are far above the ``known`` ones; None if there are none."""
    known_services = {peak.name: peak for peak in known.services}
    risen = []
    for new in step.services:
        old = known_services.get(new.name) or ServicePeak(new.name)
        is_first_kill = new.out_of_memory and not old.out_of_memory
        if is_first_kill or _rises_sharply(old, new):
            risen.append(new)
    if risen or _rises_sharply(known, step):
        return replace(step, services=tuple(risen))
    return None


def _rises_sharply(old: PeakWindow | ServicePeak, new: PeakWindow | ServicePeak) -> bool:
    if new.cpu > old.cpu + old.cpu // 10 + _SHARP_CPU:
        return True
    return new.memory > old.memory + old.memory // 10 + _SHARP_MEMORY
