"""Finds containers that the engine no longer checks, and evaluates their health checks. Pure.

With live-restore, containers outlive their engine. Engines before 23.0 (API 1.42) never check their
health again (moby/moby#41871): a healthy container stays healthy whatever happens, and a starting
one never serves. So the agent checks them (:mod:`swarmlet.agent.tasks.prober`).
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from swarmlet.engine.core.convert import Container, HealthCheck
from swarmlet.engine.incarnation import Incarnation
from swarmlet.runtime.clock import Instant, Nanos

#: The first API version whose engines resume the checks.
FIXED_SINCE: Final = (1, 42)
#: The first API version in which Docker checks a starting container at its start interval.
START_INTERVAL_SINCE: Final = (1, 44)

#: Whether swarmlet had a container paused at some time between two instants.
WasPaused = Callable[[str, Instant, Instant], bool]


class ContainerHealth(msgspec.Struct, frozen=True):
    """A container's health status, in the engine's terms, and its number of failures in a row."""

    status: str
    streak: int = 0


class EarlyHealth(msgspec.Struct, frozen=True):
    """The health of a process that has passed a check of the agent before one of the engine."""

    started_at: Instant
    checked_at: Instant
    health: ContainerHealth = ContainerHealth("healthy")


def unchecked_containers(
    containers: Iterable[Container], engine: Incarnation, api: tuple[int, int]
) -> list[Container]:
    """The containers whose health checks an old engine has not resumed after its restart.

    They started before the engine did, and it has not checked them since.
    """
    if api >= FIXED_SINCE or not engine.started_at:
        return []
    return [
        container
        for container in containers
        if container.running
        and container.check is not None
        and max(container.started_at, container.checked_at) < engine.started_at
    ]


def is_unhealthy_from_pause(container: Container, was_paused: WasPaused) -> bool:
    """Whether a container is unhealthy only because checks failed while it was paused."""
    if container.health != "unhealthy" or container.check is None:
        return False
    paused = [was_paused(container.id, *times) for times in container.failed_checks]
    return any(paused) and paused.count(False) < container.check.retries


def next_early_health(
    early: EarlyHealth, container: Container, was_paused: WasPaused, *, may_recover: bool = False
) -> EarlyHealth | None:
    """Count a failed check that the engine ignores in the start period. None once it decides."""
    if container.started_at != early.started_at:
        return None
    if early.health.status == "unhealthy" and not may_recover:
        return early  # it stays the reason for the task's end
    last = container.last_check
    check = container.check
    if container.health != "starting" or check is None:
        return None
    is_new = last is not None and last.started_at > early.checked_at
    if not (last and is_new) or was_paused(container.id, last.started_at, last.ended_at):
        return early
    health = health_after_check(early.health, check, passed=last.passed, age=check.start_period)
    return EarlyHealth(early.started_at, last.started_at, health)


def health_after_check(
    health: ContainerHealth, check: HealthCheck, *, passed: bool, age: Nanos
) -> ContainerHealth:
    """The health after a check; ``age`` is the container's uptime (moby, daemon/health.go)."""
    if passed:
        return ContainerHealth("healthy")
    if health.status == "starting" and age < check.start_period:
        return health
    streak = health.streak + 1
    return ContainerHealth("unhealthy" if streak >= check.retries else health.status, streak)
