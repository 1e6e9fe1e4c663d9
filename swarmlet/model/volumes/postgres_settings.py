"""The two settings that swarmlet gives PostgreSQL, in its file ``postgresql.auto.conf``.

They are in the volume, so that they hold from the first commit after a boot, without a manager.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

FILE: Final = "postgresql.auto.conf"

STANDBYS: Final = "synchronous_standby_names"
KEEP: Final = "wal_keep_size"
COMMIT: Final = "synchronous_commit"

#: The log that the database keeps for a silent copy or bucket, in MB. No replication slot holds
#: more, so nothing can fill the disk. The odd value tells this line from a user's own.
KEPT_LOG: Final = 1008

_OWN_LINE: Final = re.compile(
    rf"(?m)^(wal_keep_size = '{KEPT_LOG}MB'"
    r"|synchronous_standby_names = 'FIRST \d+ \(swarmlet_[^\n]*)$\n?"
)

#: These can decide whether a log is readable. An extension may write records that only its library
#: understands.
FOR_READING: Final = (
    "shared_preload_libraries",
    "dynamic_library_path",
    "allow_in_place_tablespaces",
)

FIXED_STANDBYS: Final = "its command sets synchronous_standby_names, which swarmlet cannot change"

#: The values of ``synchronous_commit`` with which a commit waits for no standby.
WITHOUT_WAIT: Final = ("off", "local", "false", "no", "0")

_NEEDS_LOG: Final = "so the log cannot be read"

#: By setting and value, wherever that is set: why it rules out the protection.
_UNFIT: Final = {
    "wal_level": {"minimal": _NEEDS_LOG},
    "max_wal_senders": {"0": _NEEDS_LOG},
    "max_replication_slots": {"0": _NEEDS_LOG},
}
UNFIT_FOR_COPIES: Final = {
    COMMIT: {
        **dict.fromkeys(WITHOUT_WAIT, "so commits do not wait for a copy"),
        "remote_apply": "so a commit would wait for a copy for ever",
    },
}

_MEGABYTES: Final = {"B": 2.0**-20, "kB": 2.0**-10, "MB": 1.0, "GB": 2.0**10, "TB": 2.0**20}


def receiver_name(term: int) -> str:
    """The name under which PostgreSQL knows a copy's receiver."""
    return f"swarmlet_{term}"


def standby_names(terms: Collection[int]) -> str:
    """The ``synchronous_standby_names`` that make commits wait for these numbered streams."""
    names = ", ".join(map(receiver_name, sorted(terms)))
    return f"FIRST {len(terms)} ({names})" if terms else ""


def required_terms(text: str) -> frozenset[int]:
    """The numbers (terms) of the log streams for which a settings text makes commits wait."""
    return frozenset(map(int, re.findall(r"[( ]swarmlet_(\d+)(?=[,)])", text)))


def written_terms(text: str) -> frozenset[int]:
    """The terms in swarmlet's own line of a file. A line that was made a comment has none."""
    return required_terms("\n".join(_OWN_LINE.findall(text)))


def standby_count(names: str) -> int:
    """How many standbys must confirm a commit, by a value of ``synchronous_standby_names``."""
    if match := re.match(r"(?i)\s*(?:first|any)?\s*(\d+)\s*\(", names):
        return int(match[1])
    return 1 if names.strip() else 0


def is_own(name: str, value: str) -> bool:
    """Whether a value is one that swarmlet gives to a setting."""
    if name == STANDBYS:
        return bool(value) and value == standby_names(required_terms(value))
    return name == KEEP and value == f"{KEPT_LOG}MB"


def megabytes(size: str) -> float | None:
    """A value of ``wal_keep_size`` in MB; None if it is no size."""
    match = re.fullmatch(r"\s*(\d{1,18}(?:\.\d*)?)\s*([kMGT]?B)?\s*", size)
    return float(match[1]) * _MEGABYTES[match[2] or "MB"] if match else None


def in_command(words: Iterable[str]) -> dict[str, str]:
    """The settings among the words of a server's command line."""
    matches = (re.fullmatch(r"(?:--|-c)?([A-Za-z_][\w.-]*)=(.*)", word) for word in words)
    return {match[1].lower().replace("-", "_"): match[2] for match in matches if match}


def has_kept_log(text: str) -> bool:
    return f"wal_keep_size = '{KEPT_LOG}MB'" in text


def with_settings(text: str, terms: Collection[int], *, keeps_log: bool) -> str:
    """A file's text with swarmlet's lines replaced. The user's own lines stay."""
    text = _OWN_LINE.sub("", text)
    lines = []
    if keeps_log:
        lines.append(f"wal_keep_size = '{KEPT_LOG}MB'\n")
    if terms:
        lines.append(f"synchronous_standby_names = '{standby_names(terms)}'\n")
    if lines and text and not text.endswith("\n"):
        text += "\n"
    return text + "".join(lines)


def ordinary(text: str) -> str:
    """A file's text without swarmlet's lines: such a database commits without waiting."""
    return with_settings(text, (), keeps_log=False)


def obstacle_to_log(settings: Mapping[str, str]) -> str:
    """Which of a server's settings rules out copies and backups without a pause; "" if none."""
    return _first_unfit(settings, _UNFIT)


def obstacle_to_waiting(settings: Mapping[str, str], scope: str = "") -> str:
    """Which of these settings keeps a copy from having all commits; "" if none.

    ``scope`` says for whom they hold, such as `` for database shop``.
    """
    standbys = settings.get(STANDBYS, "")
    if standbys and not is_own(STANDBYS, standbys):
        return "synchronous_standby_names names standbys of its own"
    return _first_unfit(settings, UNFIT_FOR_COPIES, scope)


def obstacle_to_keeping(arguments: Mapping[str, str]) -> str:
    """A message if a server's command line sets ``wal_keep_size`` too low; else "".

    The command line overrides the settings in its files.
    """
    text = arguments.get(KEEP, "")
    size = megabytes(text)
    if size is None or size >= KEPT_LOG:
        return ""
    return f"its command sets wal_keep_size to {text}, so log may go before it is saved or copied"


def _first_unfit(
    settings: Mapping[str, str], unfit: Mapping[str, Mapping[str, str]], scope: str = ""
) -> str:
    for name, effects in unfit.items():
        if effect := effects.get(settings.get(name, "").lower()):
            return f"{name} is {settings[name]}{scope}, {effect}"
    return ""
