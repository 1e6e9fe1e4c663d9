"""Judges the conditions of ``depends_on`` as Compose does: each one on its own."""

from collections.abc import Iterable, Sequence

from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import ServiceDidNotConverge
from swarmlet.stack.dependencies import Dependency, DependencyCondition


def is_met(condition: DependencyCondition, status: ServiceProgress) -> bool:
    if status.rolled_back or status.stopped:
        return False
    if condition is DependencyCondition.STARTED:
        return status.converged or status.has_had_processes
    if status.job or status.idle:
        return status.converged
    if condition is DependencyCondition.COMPLETED:
        return status.converged and not status.running
    return status.converged and not status.endings


def has_failed(condition: DependencyCondition, status: ServiceProgress) -> bool:
    """Whether a service fails a condition, although it may yet converge."""
    if condition is not DependencyCondition.HEALTHY or status.job:
        return False
    return bool(status.unhealthy_tasks or status.endings)


def failure_of(status: ServiceProgress) -> ServiceDidNotConverge:
    """The error for a service that :func:`has_failed`."""
    name = status.name
    advice = f"swarmlet service why {name}"
    if status.endings:
        return ServiceDidNotConverge(name, f"{name} has ended, with exit code 0", advice=advice)
    why = str(status.unhealthy_tasks[0])
    return ServiceDidNotConverge(name, f"{name} is unhealthy", why=why, advice=advice)


def decided(needs: Iterable[Dependency], statuses: Sequence[ServiceProgress]) -> list[Dependency]:
    """The dependencies that these statuses meet, or fail."""
    by_name = {status.name: status for status in statuses}
    pairs = ((need, by_name[need.service]) for need in needs)
    return [
        need
        for need, status in pairs
        if is_met(need.condition, status) or has_failed(need.condition, status)
    ]
