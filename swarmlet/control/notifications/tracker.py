"""Decides which problems go into a message, and when.

The state has the problems that were reported. Only the short waits are in the leader's memory, on
its monotonic clock, so a new leader may report later but never twice.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.notifications.redaction import without_secrets
from swarmlet.control.problems.listing import object_exists, worst_first
from swarmlet.control.problems.subjects import open_problem
from swarmlet.model import capabilities
from swarmlet.model.https.certificates import DAY
from swarmlet.model.notifications.records import MAX_ENTRIES, MAX_SILENCE, ReportedProblem
from swarmlet.model.problems import ClusterProblem
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import PutSilence, ReportProblems
from swarmlet.state.store import StoreView

#: Seconds that a problem must last, and that an event waits for related events.
REPORT_AFTER: Final = 60.0
EVENT_DELAY: Final = 10.0
#: A problem that returns within these seconds has not ended. A failing update may hide it for 30.
MAX_GAP: Final = 35.0
#: The most seconds of a problem's age from before its leadership that a leader counts.
INHERITED_AGE: Final = 45.0
#: Seconds that a problem must be gone until its end is reported, by the number of its returns.
END_AFTER: Final = (30.0, 300.0, 1_800.0)
#: Seconds that a message waits for further problems that are about to be due.
COLLECT_FOR: Final = 20.0
#: A problem that begins again within this time after its end has returned.
REMEMBER_FOR: Final = 3_600 * SECOND

#: The limit of open problems; further ones wait for room. As many ended ones are kept.
MAX_OPEN: Final = 2_000
_MAX_EFFECTS: Final = 10


class _Candidate(NamedTuple):
    due_at: float
    record: ReportedProblem


class _Sighting(NamedTuple):
    first: float
    last: float
    began_at: Instant


class ProblemTracker:
    """Compares the present problems with the reported ones, for one leadership."""

    def __init__(self) -> None:
        self._sightings: dict[str, _Sighting] = {}
        self._absent_since: dict[str, float] = {}
        self._decided_at: float | None = None

    def decide(
        self, view: StoreView, problems: Sequence[ClusterProblem], now: Instant, seconds: float
    ) -> ReportProblems | None:
        """The command for a message that is due. ``seconds`` is the time of a monotonic clock."""
        present = {problem.id: problem for problem in problems}
        silenced = {problem.id for problem in problems if is_silenced(view, problem, now)}
        news = [_with_covering_causes(p, present, silenced) for p in problems if _is_news(view, p)]
        returned = [replace(p, caused_by=()) for p in problems if _was_gone(view, p)]
        self._record_sightings(view, [*news, *returned], silenced, now, seconds)
        # A return must last as long as a beginning, or each short stall would put off the end.
        brief = {p.id for p in returned if seconds - self._sightings[p.id].first < REPORT_AFTER}
        candidates = [
            *self._beginnings(view, news, now),
            *self._ends(view, present, now, seconds),
        ]
        due = [candidate for candidate in candidates if candidate.due_at <= seconds]
        latest = min((candidate.due_at for candidate in due), default=seconds) + COLLECT_FOR
        if any(seconds < candidate.due_at <= latest for candidate in candidates):
            due = []
        due.sort(key=lambda c: (c.record.status == "resolved", worst_first(c.record.problem)))
        reported = tuple(_completed(view, record, present) for _, record in due[:MAX_ENTRIES])
        command = ReportProblems(
            reported=reported,
            updated=tuple(islice(_gone_or_back(view, present.keys() - brief, now), MAX_ENTRIES)),
            forgotten=_forgotten(view, present, now),
        )
        return command if command != ReportProblems() else None

    def _record_sightings(
        self,
        view: StoreView,
        problems: Sequence[ClusterProblem],
        silenced: Collection[str],
        now: Instant,
        seconds: float,
    ) -> None:
        """Note how long each problem has lasted. An effect starts anew after its cause."""
        is_new = self._decided_at is None
        recent = min(seconds - MAX_GAP, self._decided_at or 0)  # a pause of the leader is no gap
        old = {i: seen for i, seen in self._sightings.items() if seen.last >= recent}
        for problem in problems:
            if any(cause in silenced or open_problem(view, cause) for cause in problem.caused_by):
                old.pop(problem.id, None)
            elif seen := old.get(problem.id):
                old[problem.id] = seen._replace(last=seconds)
            else:
                age = (now - problem.since) / SECOND if problem.since and is_new else 0
                first = seconds - max(0, min(age, INHERITED_AGE))
                old[problem.id] = _Sighting(first, seconds, problem.since or now)
        self._sightings = old
        self._decided_at = seconds

    def _beginnings(
        self, view: StoreView, problems: Sequence[ClusterProblem], now: Instant
    ) -> Iterator[_Candidate]:
        room = MAX_OPEN - sum(not record.ended_at for record in view.reported_problems.values())
        for problem in problems:
            old = view.reported_problems.get(problem.id)
            is_event = problem.kind.is_event
            is_worse = open_problem(view, problem.id) is not None
            if problem.caused_by or is_silenced(view, problem, now) or (room <= 0 and not is_worse):
                continue
            room -= not is_worse
            seen = self._sightings[problem.id]
            record = ReportedProblem(
                problem=replace(problem, since=seen.began_at),
                version=old.version if old else 0,
                ended_at=now if is_event else Instant(0),
                returns=old.returns + (not is_worse) if old else 0,
            )
            yield _Candidate(seen.first + (EVENT_DELAY if is_event else REPORT_AFTER), record)

    def _ends(
        self, view: StoreView, present: Collection[str], now: Instant, seconds: float
    ) -> Iterator[_Candidate]:
        records = view.reported_problems.ordered()
        absent = [i for i, record in records.items() if not record.ended_at and i not in present]
        self._absent_since = {ident: self._absent_since.get(ident, seconds) for ident in absent}
        for ident, since in self._absent_since.items():
            record = records[ident]
            is_removed = not object_exists(view, record.problem)
            ended_at = record.gone_at or Instant(now - round((seconds - since) * SECOND))
            ended = replace(record, ended_at=ended_at, is_removed=is_removed)
            # An earlier leader's clock may be wrong, so each leader waits the shortest time itself.
            gone_for = max(seconds - since, (now - ended_at) / SECOND)
            rest = end_delay(0 if is_removed else record.returns) - gone_for
            yield _Candidate(max(since + END_AFTER[0], seconds + rest), ended)


def _is_news(view: StoreView, problem: ClusterProblem) -> bool:
    """Whether a problem was not reported yet, or is worse than any message has said.

    Older managers store no severity, and cannot read the newer kinds.
    """
    old = view.reported_problems.get(problem.id)
    has_older = not view.supports(capabilities.PROBLEM_SEVERITIES)
    if old is None or old.status == "resolved":
        return view.supports(problem.kind)
    return not (has_older or old.ended_at) and problem.severity > old.problem.severity


def _was_gone(view: StoreView, problem: ClusterProblem) -> bool:
    """Whether a reported problem has come back before its end was announced."""
    record = view.reported_problems.get(problem.id)
    return record is not None and bool(record.gone_at) and not record.ended_at


def _with_covering_causes(
    problem: ClusterProblem, present: Mapping[str, ClusterProblem], silenced: Collection[str]
) -> ClusterProblem:
    """A problem with only the causes that replace its message: silenced, or at least as severe."""
    causes = (
        cause
        for cause in problem.caused_by
        if cause in silenced or present[cause].severity >= problem.severity
    )
    return replace(problem, caused_by=tuple(causes))


def _gone_or_back(
    view: StoreView, present: Collection[str], now: Instant
) -> Iterator[ReportedProblem]:
    """The records of problems with a long wait for their end, if that wait begins or is broken."""
    for ident, record in view.reported_problems.ordered().items():
        if record.returns and not record.ended_at and (ident in present) == bool(record.gone_at):
            yield replace(record, gone_at=Instant(0) if record.gone_at else now)


def end_delay(returns: int) -> float:
    """The seconds that a problem must be gone, after it has returned this often."""
    return END_AFTER[min(returns, len(END_AFTER) - 1)]


def is_silenced(view: StoreView, problem: ClusterProblem, now: Instant) -> bool:
    return any(
        silence.until > now and silence.covers(problem) for silence in view.silences.values()
    )


def end_misdated_silences(view: StoreView, now: Instant) -> list[PutSilence]:
    """End the silences that are longer than any can be: a clock far ahead has dated them."""
    return [
        PutSilence(silence=replace(silence, until=Instant(0)))
        for silence in view.silences.ordered().values()
        if silence.until > now + MAX_SILENCE + DAY
    ]


def _completed(
    view: StoreView, record: ReportedProblem, present: Mapping[str, ClusterProblem]
) -> ReportedProblem:
    """A record with its problem's causes and effects, and a reason that may leave the cluster."""
    if record.status == "resolved":
        return replace(record, effects=(), effect_count=0)
    own = record.problem
    causes = (present[cause].title for cause in present[own.id].caused_by[:2])
    own = replace(own, reason="; ".join((*causes, own.reason)), node_ids=own.node_ids[:1])
    effects = [
        p.title
        for p in present.values()
        if own.id in p.caused_by and p.object != own.object and p.severity <= own.severity
    ]
    return replace(
        record,
        problem=replace(own, reason=without_secrets(view, own)),
        effects=tuple(effects[:_MAX_EFFECTS]),
        effect_count=len(effects),
    )


def _forgotten(
    view: StoreView, present: Collection[str], now: Instant
) -> tuple[ReportedProblem, ...]:
    """The records of problems that ended long ago, and the oldest ones beyond the limit."""
    ended = [r for i, r in view.reported_problems.items() if r.ended_at and i not in present]
    ended.sort(key=lambda record: (record.ended_at, record.problem.id), reverse=True)
    old = (r for n, r in enumerate(ended) if n >= MAX_OPEN or abs(now - r.ended_at) > REMEMBER_FOR)
    return tuple(old)[:MAX_ENTRIES]
