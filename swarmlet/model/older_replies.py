"""Parses the errors and warnings of older daemons, by the rules of :mod:`.older_texts`.

Every command needs these. So they stand apart from that module, which imports all stored objects.
"""

import re
from collections.abc import Iterable


def is_unknown_route(message: str) -> bool:
    """Whether an error says that the daemon has no such route (0.1.0 to 0.4.0)."""
    return message == "page not found"


def name_not_found(message: str, kind: str, names: Iterable[str]) -> str:
    """Which of ``names`` an error's message reports as not found (0.3.0, 0.4.0)."""
    return next((name for name in names if message == f"{kind} {name} not found"), "")


def is_stale_without_leader(stale_reason: str) -> bool:
    """Whether an answer is marked as stale because there is no leader (0.1.0 to 0.4.0)."""
    return stale_reason.startswith("the swarm has no leader")


def repeats_warning(warning: str, shown: Iterable[str]) -> bool:
    """Whether a daemon's warning says what the command has shown already (0.1.0 to 0.4.0)."""
    return warning.endswith(tuple(shown))


def why_of_printed_error(output: str) -> str:
    """The last ``why:`` line that a swarmlet command has printed, or "" (0.1.0 to 0.4.0)."""
    reasons = re.findall(r"^\s*why: *(.*\S)", output, re.MULTILINE)
    return reasons[-1] if reasons else ""


def is_socket_denied(why: str) -> bool:
    """Whether this is the reason why a user may not open the daemon's socket (0.1.0 to 0.4.0)."""
    return why.startswith("only root and the socket's group can open it")
