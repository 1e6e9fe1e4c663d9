"""Decides from a process's ports and readiness checks whether its task serves. Pure."""

from typing import Final, NamedTuple

from swarmlet.engine.core.convert import Container
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.serving import MAX_PORTS, ServingRule
from swarmlet.runtime.clock import Seconds

#: A task that starts sooner reports no reason: each report is a write to the cluster's log.
QUIET_START: Final = Seconds(2.0)

#: Seconds between reads of the ports: the least and the most while a change is due, and otherwise.
SHORTEST_PAUSE: Final = Seconds(0.05)
WAITING_PAUSE: Final = Seconds(1.0)
STEADY_PAUSE: Final = Seconds(5.0)

#: The time after its start in which a process is expected to open its ports.
_YOUNG: Final = Seconds(120.0)

#: The time before the reason of a failing check is replaced. It doubles each time.
_REWORD_AFTER: Final = Seconds(10.0)


class Serving(NamedTuple):
    """A task's ports and readiness, as in :class:`TaskStatus`. ``is_pending``: not yet known."""

    listens: tuple[int, ...] | None = None
    unready: str = ""
    is_pending: bool = False


class OpenPorts(NamedTuple):
    """The TCP ports at which a container listens for others, and those at loopback addresses."""

    public: frozenset[int] = frozenset()
    local: frozenset[int] = frozenset()


def watched_ports(rule: ServingRule, container: Container) -> frozenset[int]:
    """The ports at which a task may have to listen; none if that is off or cannot be seen."""
    is_watched = rule.listen and container.shows_ports
    return container.exposed.union(rule.declared) if is_watched else frozenset()


class ServingJudge:
    """Decides whether one process serves. Times are seconds since it was first watched.

    A process that has served stays in the load balancers until two checks in a row have failed.
    ``status`` is the task's last reported status.
    """

    def __init__(self, container: Container, status: TaskStatus | None, *, has_check: bool) -> None:
        self._container = container
        self._listens = status.listens if status else None
        is_same = status and status.container == container.status and not status.halted
        runs = status is not None and status.state is TaskState.RUNNING
        self._has_served = bool(is_same and runs and status and not status.unready)
        self._open = frozenset(self._listens or () if self._has_served else ())
        self._closed: list[int] = []
        self._local = frozenset[int]()
        self._is_in_doubt = self._is_blind = False
        self._failure = "it has not been checked yet" if has_check and not self._has_served else ""
        self._has_failed_once = False
        self._reword_at, self._reword_after = 0.0, _REWORD_AFTER

    @property
    def listens_as_required(self) -> bool:
        return not self._closed

    def see_ports(self, rule: ServingRule, seen: OpenPorts | None, *, runs: bool) -> None:
        """Record the open ports; None if unknown. ``runs``: the task has reached RUNNING.

        A running task needs only the ports at which it has listened before. So a new route with a
        wrong port does not take it out of the load balancers.
        """
        watched = watched_ports(rule, self._container)
        if not watched:
            self._listens, self._closed = None, []
        self._is_blind = seen is None and bool(rule.routed or rule.inherited)
        if seen is None or not watched:
            return
        ports, self._local = seen
        present = watched & (ports | self._open)
        self._is_in_doubt, self._open = not present <= ports, ports
        required = watched.intersection((*rule.routed, *rule.inherited))
        if runs:
            required = required.intersection(self._listens or ())
        self._closed = sorted(required - present)
        self._listens = tuple(sorted(present.union(self._closed))[:MAX_PORTS])

    def see_check(self, failure: str, now: float) -> None:
        """Take in the result of a readiness check; "" if it has passed."""
        if not failure:
            self._failure, self._reword_at, self._reword_after = "", 0.0, _REWORD_AFTER
        elif (self._failure or self._has_failed_once) and now >= self._reword_at:
            self._failure, self._reword_at = failure, now + self._reword_after
            self._reword_after = Seconds(self._reword_after * 2)
        self._has_failed_once = bool(failure)

    def verdict(self, now: float) -> Serving | None:
        """What to report; None while a process that has just started does not serve yet."""
        unready = self._failure
        if self._closed:
            ports = ", ".join(map(str, self._closed))
            unready = f"it does not listen at port{'s' * (len(self._closed) > 1)} {ports}"
            if self._local.issuperset(self._closed):
                unready += ", except at a loopback address; let it listen at 0.0.0.0"
        # Its ports may be unknown because it has ended at once.
        self._has_served |= not (unready or self._is_blind)
        return Serving(self._listens, unready) if self._has_served or now >= QUIET_START else None

    def pause(self, rule: ServingRule, now: float) -> Seconds:
        """Seconds until the ports are read again."""
        may_open = now < _YOUNG and not watched_ports(rule, self._container) <= self._open
        if self._closed or self._is_in_doubt or may_open:
            return Seconds(min(max(now / 5, SHORTEST_PAUSE), WAITING_PAUSE))
        return STEADY_PAUSE
