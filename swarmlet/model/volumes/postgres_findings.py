"""Turns the examinations of one server into the finding for the leader."""

from collections.abc import Collection, Iterable
from typing import Final

from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.databases import DatabaseFinding
from swarmlet.model.volumes.postgres_examination import Examination, UnfitPeriod

#: Seconds after which a commit hangs. The ordinary wait for a lost copy is over long before.
HANGS_AFTER: Final = 15.0

#: Seconds in which a server that can take its files has taken them.
_TAKES_WITHIN: Final = 10.0

#: Stands for the commit that has yet to come, among the names of those that wait.
_NEXT_COMMIT: Final = "next"

_NO_FILE: Final = (
    f"its data folder lacks the file {postgres_settings.FILE}, which swarmlet does not create; "
    "ALTER SYSTEM RESET ALL makes a new one"
)


class _Durations:
    """For how long each of some things has been seen without a break."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self.longest = 0.0

    def see(self, things: Iterable[str], now: float) -> None:
        self._since = {thing: self._since.get(thing, now) for thing in things}
        self.longest = now - min(self._since.values(), default=now)


class ServerFindings:
    """What the latest examination of a server shows, with the help of those before it."""

    def __init__(self) -> None:
        self.latest: Examination | None = None
        self._waits = _Durations()
        self._ignoring = _Durations()
        #: A setting of swarmlet's that is not in effect, although nothing is wrong with the files.
        self.ignored = ""

    def add(
        self, examination: Examination, terms: Collection[int], now: float, *, keeps_log: bool
    ) -> None:
        """Take an examination in. ``terms`` and ``keeps_log`` are what swarmlet has written."""
        self.latest = examination
        next_commit = [_NEXT_COMMIT] if examination.lacks_standby else []
        self._waits.see([*examination.waiting, *next_commit], now)
        ignored = examination.ignored_setting(terms, keeps_log=keeps_log)
        self.ignored = "" if examination.rejection else ignored
        self._ignoring.see(filter(None, [self.ignored]), now)

    @property
    def _keeps_ignoring(self) -> bool:
        return self._ignoring.longest >= _TAKES_WITHIN

    @property
    def _is_deaf(self) -> bool:
        """Whether the server cannot be told for which receivers it is to wait."""
        if self.latest and self.latest.rejection:
            return True
        return self._keeps_ignoring and self.ignored == postgres_settings.STANDBYS

    def finding(
        self, path: str, periods: Iterable[UnfitPeriod], *, keeps_log: bool, has_file: bool
    ) -> DatabaseFinding:
        examination = self.latest
        assert examination is not None
        obstacles = [examination.obstacle, *(period.obstacle for period in periods)]
        warnings = [examination.file_warning]
        if keeps_log:
            warnings.append(examination.keeping_warning)
        if not has_file:
            warnings.append(_NO_FILE)
        elif self._keeps_ignoring:
            warnings.append(
                f"PostgreSQL does not take the {self.ignored} of {postgres_settings.FILE}"
            )
        return DatabaseFinding(
            path,
            error=examination.error,
            obstacle=next(filter(None, obstacles), ""),
            warning="; ".join(filter(None, warnings)),
            hang=examination.reason_to_wait if self._waits.longest >= HANGS_AFTER else "",
            system=examination.system,
        )

    def stand_ins(self, terms: Collection[int]) -> dict[int, int]:
        """By term of the order: the ended term under whose name its receiver is to stream.

        A deaf server would wait for that name for ever. The leader has ended its term, so no copy
        counts on the commits that are acknowledged under it.
        """
        if self.latest is None or not self._is_deaf:
            return {}
        awaited = self.latest.awaited_terms
        unawaited = sorted(set(terms) - awaited)
        ended = sorted(awaited - set(terms))
        return dict(zip(unawaited, ended, strict=False))
