"""Decides which containers ended with their host or engine, not stopped by the daemon.

That is a power cut, a restart of the engine, or a shutdown while the daemon was not running. Each
task records under which run of the engine it last ran. A service's task from an earlier run starts
again, whatever its exit code: at worst it runs once more than its restart policy asks.

A task that runs once may have finished by itself while nobody watched, and must not do its work
twice. For it, the engine's record of the exit has to agree. What Docker shows, found by trial:

* host or engine tree killed: exit code 255, and ``FinishedAt`` is the moment at which the *next*
  engine found them dead, after its own start;
* engine stopped in order (no live-restore): it signals all containers together, so exit codes are
  the containers' own, and each ends within its grace period;
* only dockerd killed: its successor kills what still runs, like a stop in order, but after its
  own start.

Podman never records the exit time of a container that went down with the host.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from swarmlet.engine.incarnation import Incarnation
from swarmlet.runtime.clock import SECOND, Instant, Nanos

#: The time that an engine may take to stop, beside the grace periods of its containers.
ENGINE_STOP_TIME: Final = 20 * SECOND

#: The engine's start is known to 10 ms, but clocks are set while a machine boots.
CLOCK_SLACK: Final = 2 * SECOND

#: The exit code that an engine records for a container that it finds dead.
FOUND_DEAD: Final = 255


class ContainerExit(msgspec.Struct, frozen=True, kw_only=True):
    """An exited container. ``seen_in`` identifies the engine process under which it last ran.

    ``finished_at`` is 0 if the time is unknown. ``grace`` is its stop grace period.
    """

    task_id: str
    exit_code: int
    finished_at: Instant
    seen_in: str
    grace: Nanos
    runs_once: bool


def ended_by_host(exits: Sequence[ContainerExit], engine: Incarnation) -> frozenset[str]:
    """The IDs of the tasks whose containers were ended by a reboot or by an engine restart."""
    untimed = [ended for ended in exits if not ended.finished_at]
    earlier = [ended for ended in exits if ended.finished_at and _ran_before(ended, engine)]
    services = [ended for ended in earlier if not ended.runs_once]
    chosen = (*untimed, *services, *_ended_with_engine(earlier, engine))
    return frozenset(ended.task_id for ended in chosen)


def _ran_before(ended: ContainerExit, engine: Incarnation) -> bool:
    return ended.seen_in not in {"", engine.name}


def _ended_with_engine(exits: Sequence[ContainerExit], engine: Incarnation) -> list[ContainerExit]:
    """The containers whose exit times show that they ran until the engine last went down."""
    found_dead = [ended for ended in exits if _was_found_dead(ended, engine)]
    if found_dead or not exits:
        return found_dead  # no engine stopped the others: they ended by themselves
    earliest_signal = max(ended.finished_at - ended.grace for ended in exits) - ENGINE_STOP_TIME
    return [ended for ended in exits if ended.finished_at >= earliest_signal]


def _was_found_dead(ended: ContainerExit, engine: Incarnation) -> bool:
    """Whether the restarted engine found the container already dead, judging by its exit time."""
    if ended.exit_code == FOUND_DEAD:
        return ended.finished_at >= engine.started_at - CLOCK_SLACK
    return bool(engine.started_at) and ended.finished_at >= engine.started_at
