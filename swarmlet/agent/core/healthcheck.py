"""Finds containers that the engine no longer checks, and evaluates their health checks. Pure.

With live-restore containers outlive their engine. Engines before 23.0 (API 1.42) then never check
the health of those again (moby/moby#41871): what was healthy stays so whatever happens to it, and
what was starting never serves. So the agent checks them (:mod:`swarmlet.agent.tasks.prober`).
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from swarmlet.engine.core.convert import Container, HealthCheck
from swarmlet.engine.incarnation import Incarnation
from swarmlet.runtime.clock import Instant, Nanos

#: The first API version of which the engines go on to check.
FIXED_SINCE: Final = (1, 42)

#: Whether swarmlet had a container paused at some time between two instants.
WasPaused = Callable[[str, Instant, Instant], bool]


class ContainerHealth(msgspec.Struct, frozen=True):
    """What is known of a container's health, as engines have it; failures in a row."""

    status: str
    streak: int = 0


def unchecked_containers(
    containers: Iterable[Container], engine: Incarnation, api: tuple[int, int]
) -> list[Container]:
    """The containers whose health this engine does not check though it should.

    They run since before it began, and it has not checked them yet.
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


def health_after_check(
    health: ContainerHealth, check: HealthCheck, *, passed: bool, age: Nanos
) -> ContainerHealth:
    """The health after a check; ``age`` is how long the container runs (moby, daemon/health.go)."""
    if passed:
        return ContainerHealth("healthy")
    if health.status == "starting" and age < check.start_period:
        return health
    streak = health.streak + 1
    return ContainerHealth("unhealthy" if streak >= check.retries else health.status, streak)
