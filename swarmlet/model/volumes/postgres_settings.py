"""The two settings that swarmlet gives PostgreSQL, in its file ``postgresql.auto.conf``.

They are in the volume, so that they hold from the first commit after a boot, without a manager.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

FILE: Final = "postgresql.auto.conf"

#: The log that the database keeps for a silent copy or bucket, in MB. No replication slot holds
#: more, so nothing can fill the disk. The odd value tells this line from a user's own.
KEPT_LOG: Final = 1008

_OWN_LINE: Final = re.compile(
    rf"(?m)^(wal_keep_size = '{KEPT_LOG}MB'"
    r"|synchronous_standby_names = 'FIRST \d+ \(swarmlet_[^\n]*)$\n?"
)

FIXED_STANDBYS: Final = "its command sets synchronous_standby_names, which swarmlet cannot change"

_NEEDS_LOG: Final = "so the log cannot be read"
_NEEDS_WAIT: Final = "so commits do not wait for a copy"

#: By setting: the values that rule out the protection, and why.
_UNFIT: Final = {
    "wal_level": ({"minimal"}, _NEEDS_LOG),
    "max_wal_senders": ({"0"}, _NEEDS_LOG),
    "max_replication_slots": ({"0"}, _NEEDS_LOG),
}
_UNFIT_FOR_COPIES: Final = {
    "synchronous_commit": ({"off", "local", "false", "no", "0"}, _NEEDS_WAIT),
}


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


def obstacle_to_waiting(settings: Mapping[str, str]) -> str:
    """Which of a server's settings keeps a copy from having all commits; "" if none."""
    if settings.get("synchronous_commit") == "remote_apply":
        return "synchronous_commit is remote_apply, so a commit would wait for a copy for ever"
    standbys = settings.get("synchronous_standby_names", "")
    if standbys and not required_terms(standbys):
        return "synchronous_standby_names names standbys of its own"
    return _first_unfit(settings, _UNFIT_FOR_COPIES)


def obstacle_to_keeping(arguments: Mapping[str, str]) -> str:
    """A message if a server's command line sets ``wal_keep_size`` too low; else "".

    The command line overrides the settings in its files.
    """
    text = arguments.get("wal_keep_size", "")
    match = re.fullmatch(r"(\d{1,9}) ?(MB)?", text)
    if match is None or int(match[1]) >= KEPT_LOG:
        return ""
    return f"its command sets wal_keep_size to {text}, so log may go before it is saved or copied"


def _first_unfit(settings: Mapping[str, str], unfit: Mapping[str, tuple[set[str], str]]) -> str:
    for name, (values, effect) in unfit.items():
        if settings.get(name, "").lower() in values:
            return f"{name} is {settings[name]}, {effect}"
    return ""
