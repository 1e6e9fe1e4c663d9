"""Decides from a process's ports and readiness checks whether its task serves. Pure."""

from typing import Final, NamedTuple

from swarmlet.engine.core.convert import Container
from swarmlet.model import causes
from swarmlet.model.objects import TaskCause, TaskState, TaskStatus
from swarmlet.model.serving import MAX_PORTS, ServingRule
from swarmlet.runtime.clock import SECOND, Seconds

#: A task that starts sooner reports no reason: each report is a write to the cluster's log.
QUIET_START: Final = Seconds(2.0)

#: Seconds between reads of the ports: the least and the most while a change is due, and otherwise.
SHORTEST_PAUSE: Final = Seconds(0.05)
WAITING_PAUSE: Final = Seconds(1.0)
STEADY_PAUSE: Final = Seconds(5.0)

#: The time after its start in which a process is expected to open its ports.
_YOUNG: Final = Seconds(120.0)

#: How long a task that listens already waits for a further port, which only its image names.
LEARNED_WAIT: Final = Seconds(30.0)

#: The time before the reason of a failing check is replaced. It doubles each time.
_REWORD_AFTER: Final = Seconds(10.0)


class Serving(NamedTuple):
    """A task's ports and readiness, as in :class:`TaskStatus`.

    ``is_pending``: they are not yet known. ``timed_out``: its check gives no answer in time.
    ``is_unhealthy``: it runs on although it has failed its health check.
    """

    listens: tuple[int, ...] | None = None
    unready: str = ""
    is_pending: bool = False
    timed_out: bool = False
    stands_by: bool = False
    is_unhealthy: bool = False

    @classmethod
    def reported_in(cls, status: TaskStatus) -> "Serving":
        cause = causes.of_task(status)
        return cls(
            status.listens,
            status.unready,
            timed_out=cause is TaskCause.CHECK_TIMED_OUT,
            stands_by=status.stands_by,
            is_unhealthy=cause is TaskCause.UNHEALTHY,
        )

    @property
    def cause(self) -> TaskCause | None:
        if not self.unready:
            return None
        if self.is_unhealthy:
            return TaskCause.UNHEALTHY
        return TaskCause.CHECK_TIMED_OUT if self.timed_out else TaskCause.UNREADY


class OpenPorts(NamedTuple):
    """The TCP ports at which a container listens for others, and those at loopback addresses."""

    public: frozenset[int] = frozenset()
    local: frozenset[int] = frozenset()


def watched_ports(rule: ServingRule, container: Container) -> frozenset[int]:
    """The ports at which a task may have to listen; none if that is off or cannot be seen."""
    is_watched = rule.listen and container.shows_ports
    return container.exposed.union(rule.declared) if is_watched else frozenset()


def _is_reachable(rule: ServingRule, required: frozenset[int], ports: frozenset[int]) -> bool:
    """Whether a task listens at a port to which clients are sent.

    If the service declares no port that is in use, clients come by its name, at any port.
    """
    if required.isdisjoint(rule.declared):
        return bool(ports)
    return not ports.isdisjoint(rule.declared)


def _reports_serving(status: TaskStatus | None, container: Container) -> bool:
    """Whether a task's status says that the container's current process accepts clients."""
    if status is None or status.container != container.status or status.halted:
        return False
    return status.state is TaskState.RUNNING and not status.unready


class ServingJudge:
    """Decides whether one process serves. Times are seconds since it was first watched.

    A process that has served stays in the load balancers until two checks in a row have failed.
    ``status`` is the task's last reported status.
    """

    def __init__(self, container: Container, status: TaskStatus | None, *, has_check: bool) -> None:
        self._container = container
        self._listens = status.listens if status else None
        # A restarted daemon goes on from its last report. If it began anew, all tasks of its node
        # would leave the load balancers until they were checked.
        self._has_served = _reports_serving(status, container)
        self._open = frozenset[int]()
        if self._has_served and self._listens:
            self._open = frozenset(self._listens)
        self._closed: list[int] = []
        self._stands_by = status is not None and status.stands_by
        self._reachable_since: float | None = None
        self._local = frozenset[int]()
        self._is_in_doubt = self._is_blind = False
        self._failure = "it has not been checked yet" if has_check and not self._has_served else ""
        self._failure_is_timeout = False
        self._last_check_failed = False
        self._last_check_timed_out = False
        self._reword_at = 0.0
        self._reword_after = _REWORD_AFTER

    @property
    def listens_as_required(self) -> bool:
        return not self._closed

    def see_ports(
        self, rule: ServingRule, seen: OpenPorts | None, now: float, *, runs: bool
    ) -> None:
        """Record the open ports; None if unknown. ``runs``: the task has reached RUNNING.

        A running task needs only the ports at which it has listened before. So a new route with a
        wrong port does not take it out of the load balancers.
        """
        watched = watched_ports(rule, self._container)
        if not watched:
            self._listens = None
            self._closed = []
            self._stands_by = False
        self._is_blind = seen is None and bool(rule.routed or rule.inherited)
        if seen is None or not watched:
            return
        ports, self._local = seen
        present = watched & (ports | self._open)
        self._is_in_doubt = not present <= ports
        self._open = ports
        required = watched.intersection((*rule.routed, *rule.inherited))
        if runs and not self._stands_by:
            required = required.intersection(self._listens or ())
        missing = required - present
        if _is_reachable(rule, required, present | ports):
            missing &= self._awaited_ports(rule, watched, now, runs=runs)

        is_due = self._stands_by or now >= rule.standby_after / SECOND
        # A task that stands by runs no readiness check, and so could never pass its own.
        may_stand_by = is_due and not self._failure
        self._stands_by = may_stand_by and bool(missing) and missing.issubset(rule.standby_ports)
        self._closed = sorted(missing)
        listens = present if self._stands_by else present | missing
        self._listens = tuple(sorted(listens)[:MAX_PORTS])

    def _awaited_ports(
        self, rule: ServingRule, watched: frozenset[int], now: float, *, runs: bool
    ) -> frozenset[int]:
        """The ports that a task must still open, although clients could reach it already.

        Only routes declare a port for certain. To wait for one that was learned is a guess, which
        may delay an update while another task takes the clients, but must not turn them away.
        """
        if self._reachable_since is None:
            self._reachable_since = now
        certain = frozenset(rule.routed).union(rule.standby_ports)
        if runs or not rule.has_stand_in:
            return certain
        if now - self._reachable_since < LEARNED_WAIT:
            return watched
        return certain.union(rule.declared)

    def see_check(self, failure: str, now: float, *, timed_out: bool = False) -> None:
        """Take in the result of a readiness check; "" if it has passed."""
        if not failure:
            self._failure = ""
            self._failure_is_timeout = False
            self._reword_at = 0.0
            self._reword_after = _REWORD_AFTER
        elif self._is_news(now, timed_out=timed_out):
            self._failure = failure
            self._failure_is_timeout = timed_out
            if now >= self._reword_at:
                self._reword_at = now + self._reword_after
                self._reword_after = Seconds(self._reword_after * 2)
        self._last_check_failed = bool(failure)
        self._last_check_timed_out = timed_out

    def _is_news(self, now: float, *, timed_out: bool) -> bool:
        """Whether a check that has just failed must be reported to the managers."""
        if not self._failure:
            # One failure alone must not take a task out of the load balancers.
            return self._last_check_failed
        if self._failure_is_timeout and self._last_check_timed_out and not timed_out:
            # On a busy machine, timeouts and failures take turns. Each turn would be a write to
            # the cluster's log, and would end the protection of the task's budget for a moment.
            return False
        # A budget waits longer for a task whose check times out, so the cause cannot come late.
        has_other_cause = timed_out != self._failure_is_timeout
        return has_other_cause or now >= self._reword_at

    def verdict(self, now: float) -> Serving | None:
        """What to report; None while a process that has just started does not serve yet."""
        unready = self._failure
        timed_out = self._failure_is_timeout
        if self._closed and not self._stands_by:
            timed_out = False
            ports = ", ".join(map(str, self._closed))
            noun = "ports" if len(self._closed) > 1 else "port"
            unready = f"it does not listen at {noun} {ports}"
            if self._local.issuperset(self._closed):
                unready += ", except at a loopback address; let it listen at 0.0.0.0"
        # Its ports may be unknown because it has ended at once.
        self._has_served |= not (unready or self._is_blind)
        if not self._has_served and now < QUIET_START:
            return None
        return Serving(self._listens, unready, timed_out=timed_out, stands_by=self._stands_by)

    def pause(self, rule: ServingRule, now: float) -> Seconds:
        """Seconds until the ports are read again."""
        may_open = now < _YOUNG and not watched_ports(rule, self._container) <= self._open
        if self._closed or self._is_in_doubt or may_open:
            return Seconds(min(max(now / 5, SHORTEST_PAUSE), WAITING_PAUSE))
        return STEADY_PAUSE
