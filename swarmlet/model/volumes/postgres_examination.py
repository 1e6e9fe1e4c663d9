"""What a running PostgreSQL says about its settings and its commits, and what follows from that."""

import hashlib
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.postgres_settings import COMMIT, KEEP, STANDBYS

_COMMAND: Final = "command line"

#: The sources of a value that holds for the whole server, and is no default.
_SERVER_SOURCES: Final = {"configuration file", "environment variable", _COMMAND}

#: PostgreSQL looks these values up in the database of the session that reads the files. One that
#: is missing in swarmlet's database may well be right for the application's.
_LOOKED_UP: Final = {
    "default_table_access_method",
    "default_tablespace",
    "default_text_search_config",
    "temp_tablespaces",
}

#: Seconds that a session may take from its start until it reads the settings of its role.
_LOGIN_TIME: Final = 1.0


class FileLine(msgspec.Struct, frozen=True, kw_only=True):
    """A row of ``pg_file_settings``: a line of the files as they are now, or an error in them."""

    name: str = ""
    value: str = ""
    file: str = ""
    number: int = 0
    is_applied: bool = False
    error: str = ""

    @property
    def complaint(self) -> str:
        """The server's error with its place. It leaves out the value, which may be a secret."""
        place = f"line {self.number} of {self.file}: " if self.file else ""
        name = f" ({self.name})" if self.name else ""
        return f"{place}{self.error}{name}"


class ServerSetting(msgspec.Struct, frozen=True, kw_only=True):
    """A row of ``pg_settings``: a value that is in effect in swarmlet's own session."""

    value: str = ""
    source: str = "default"
    awaits_restart: bool = False


class ScopedSetting(msgspec.Struct, frozen=True, kw_only=True):
    """A value for the new sessions of a database, of a role, or of both. An ID of 0 means all."""

    name: str
    value: str
    database_id: int = 0
    role_id: int = 0
    database: str = ""
    role: str = ""

    @property
    def scope(self) -> str:
        if self.role_id and self.database_id:
            return f" for role {self.role} in database {self.database}"
        if self.database_id:
            return f" for database {self.database}"
        return f" for role {self.role}" if self.role_id else " for all roles"

    @property
    def obstacle(self) -> str:
        return postgres_settings.obstacle_to_waiting({self.name: self.value}, self.scope)


class Examination(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of a server at the time ``at`` of its own clock, in seconds."""

    at: float
    version: str
    #: The ID that ``initdb`` has given to the data.
    system: str
    is_standby: bool = False
    #: The text of ``postmaster.opts``, which has each word of the server's command in quotes.
    command: str = ""
    lines: tuple[FileLine, ...] = ()
    settings: dict[str, ServerSetting] = {}
    scoped: tuple[ScopedSetting, ...] = ()
    #: The first error in the file that says who may log in.
    access_error: FileLine | None = None
    #: A name for each commit that waits for a standby, and how many standbys can confirm one.
    waiting: tuple[str, ...] = ()
    synchronous: int = 0
    #: Somebody waits to drop, rename or copy the database to which swarmlet is connected.
    is_in_the_way: bool = False

    def in_effect(self, name: str) -> ServerSetting:
        return self.settings.get(name, ServerSetting())

    def _in_command(self) -> dict[str, str]:
        return postgres_settings.in_command(re.findall(r' "([^"]*)"', self.command))

    def _in_files(self) -> dict[str, str]:
        """The user's values in the files. As in PostgreSQL, the last line of a name counts."""
        named = (line for line in self.lines if line.name)
        return {
            line.name: line.value
            for line in named
            if not postgres_settings.is_own(line.name, line.value)
        }

    def _of_server(self) -> dict[str, str]:
        """The values in effect, without those that only swarmlet's role or database has."""
        return {name: s.value for name, s in self.settings.items() if s.source in _SERVER_SOURCES}

    def setup(self, image_id: str) -> str:
        """A short digest of the image, the server's version and the user's settings."""
        in_effect = self._of_server()
        for name in (KEEP, STANDBYS):  # swarmlet's lines come and go, and hide the user's
            in_effect.pop(name, None)
        parts = (image_id, self.version, in_effect, self._in_command(), self._in_files())
        # Too short to tell which password a setting contains.
        return hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()[:8]

    @property
    def extension_settings(self) -> dict[str, str]:
        """The values in effect without which the server's log may be unreadable."""
        in_effect = self._of_server()
        return {
            name: in_effect[name] for name in postgres_settings.FOR_READING if name in in_effect
        }

    # --- what rules out the protection ----------------------------------------------------------

    @property
    def error(self) -> str:
        """Why the database can only be copied like other files; "" if it can be protected."""
        if self.is_standby:
            return "it is a standby of another server"
        return postgres_settings.obstacle_to_log(self._of_server())

    @property
    def obstacle(self) -> str:
        """Which setting of the whole server keeps a copy from having all commits; "" if none."""
        if self.in_effect(STANDBYS).source == _COMMAND:
            return postgres_settings.FIXED_STANDBYS
        # A value of swarmlet's role or database hides the server's from its session. And a value
        # in the files takes effect with the next reload, which may be swarmlet's own.
        configured = self._in_files() | self._in_command()
        obstacle = postgres_settings.obstacle_to_waiting(self._of_server())
        return obstacle or postgres_settings.obstacle_to_waiting(configured)

    # --- whether the server takes its files -----------------------------------------------------

    @property
    def rejection(self) -> str:
        """The error for which a reload changes nothing at all; "" if there is none."""
        if any(line.is_applied for line in self.lines):
            return ""
        return next((line.complaint for line in self._wrong_lines()), "")

    def _wrong_lines(self) -> Iterator[FileLine]:
        for line in self.lines:
            # A right value that needs a restart gets the same error as a wrong one.
            awaits_restart = self.in_effect(line.name).awaits_restart
            if line.error and not awaits_restart and line.name not in _LOOKED_UP:
                yield line

    @property
    def file_warning(self) -> str:
        """What is wrong in the server's files, which it survives only while it runs; else ""."""
        if self.rejection:
            return f"PostgreSQL takes no new settings, and would not start again: {self.rejection}"
        # An error without a name says that a line which was removed needs a restart.
        wrong = next((line for line in self._wrong_lines() if line.name), self.access_error)
        return f"PostgreSQL would not start again: {wrong.complaint}" if wrong else ""

    @property
    def awaited_terms(self) -> frozenset[int]:
        """The terms for which the running server makes commits wait, whatever its files say."""
        return postgres_settings.required_terms(self.in_effect(STANDBYS).value)

    @property
    def users_kept_log(self) -> float:
        """The ``wal_keep_size`` that the files would give without swarmlet's line, in MB."""
        return postgres_settings.megabytes(self._in_files().get(KEEP, "0")) or 0

    @property
    def keeping_warning(self) -> str:
        """A message if the command overrides swarmlet's ``wal_keep_size`` with less; else ""."""
        kept = self.in_effect(KEEP)
        if kept.source != _COMMAND:
            return ""
        return postgres_settings.obstacle_to_keeping({KEEP: f"{kept.value}MB"})

    def ignored_setting(self, terms: Collection[int], *, keeps_log: bool) -> str:
        """The name of a setting of swarmlet's that a reload has yet to put into effect; else ""."""
        if self.in_effect(STANDBYS).source != _COMMAND and self.awaited_terms != set(terms):
            return STANDBYS
        kept = self.in_effect(KEEP)
        is_less = int(kept.value or 0) < postgres_settings.KEPT_LOG
        return KEEP if keeps_log and is_less and kept.source != _COMMAND else ""

    # --- commits that hang ----------------------------------------------------------------------

    @property
    def lacks_standby(self) -> bool:
        """Whether the next commit would wait for a standby that is not there."""
        commit = self._of_server().get(COMMIT, "on")
        if self.is_standby or commit in postgres_settings.WITHOUT_WAIT:
            return False
        return self.synchronous < postgres_settings.standby_count(self.in_effect(STANDBYS).value)

    @property
    def reason_to_wait(self) -> str:
        """Why commits wait, as far as the server shows that."""
        standbys = self.in_effect(STANDBYS)
        setting = f"{STANDBYS} is '{standbys.value}' (source: {standbys.source})"
        if self.lacks_standby:
            reason = f"{setting}, and too few of these are connected"
        else:
            reason = f"{setting}, and these do not confirm a commit, as with remote_apply"
        if self.rejection:
            reason += f"; PostgreSQL takes no new settings until you mend {self.rejection}"
        return reason


# --- sessions keep the settings with which they began -----------------------------------------


class DatabaseSession(msgspec.Struct, frozen=True, kw_only=True):
    database_id: int
    role_id: int
    began_at: float


class UnfitPeriod(msgspec.Struct, frozen=True, kw_only=True):
    """The time in which new sessions may have got a value with which commits do not wait."""

    setting: ScopedSetting
    since: float
    #: None while the value is still set.
    until: float | None = None

    def covers(self, session: DatabaseSession) -> bool:
        if self.setting.database_id not in {0, session.database_id}:
            return False
        if self.setting.role_id not in {0, session.role_id}:
            return False
        return self.since <= session.began_at <= (self.until or session.began_at)

    @property
    def obstacle(self) -> str:
        setting = self.setting
        if self.until is None:
            return setting.obstacle
        return (
            f"sessions that began while {setting.name} was {setting.value}{setting.scope} "
            "keep that value until they end"
        )


def unfit_periods(
    earlier: Sequence[UnfitPeriod], examination: Examination, previous_at: float
) -> list[UnfitPeriod]:
    """The periods after an examination. ``previous_at`` is the time of the one before it, or 0."""
    unfit = [setting for setting in examination.scoped if setting.obstacle]
    periods = []
    for period in earlier:
        has_ended = period.until is None and period.setting not in unfit
        periods.append(replace(period, until=examination.at) if has_ended else period)
    lasting = {period.setting for period in periods if period.until is None}
    since = previous_at - _LOGIN_TIME
    begun = [UnfitPeriod(setting=each, since=since) for each in unfit if each not in lasting]
    return sorted([*periods, *begun], key=lambda period: period.until is not None)


def still_felt(
    periods: Sequence[UnfitPeriod], sessions: Collection[DatabaseSession]
) -> list[UnfitPeriod]:
    """The periods that last, or from which a session is left."""
    return [p for p in periods if p.until is None or any(map(p.covers, sessions))]
