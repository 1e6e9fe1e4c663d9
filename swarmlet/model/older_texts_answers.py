"""Reads the sentences of older releases: their errors, warnings and answers had no fields.

The wording here is what those releases wrote. It never changes with the current messages.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

#: The part of a refusal that names the users of a port, route or other object (0.1.0 to 0.4.0).
_USERS_IN_REFUSAL: Final = re.compile(
    r"(?<=is in use by ).*|(?<=already in use by ).*|(?<= used by )service [\w.-]+"
)


def replace_users_in_refusal(message: str, replacement: Callable[[str], str]) -> str:
    """Replace the part of a refusal that says who uses something (0.1.0 to 0.4.0)."""
    return _USERS_IN_REFUSAL.sub(lambda users: replacement(users[0]), message)


def services_in_refusal(message: str) -> list[str]:
    """The names that a refusal calls services (0.1.0 to 0.4.0)."""
    return re.findall(r"service ([\w-]+)", message)


def replace_service_in_refusal(message: str, name: str, replacement: str) -> str:
    """Replace a service in a refusal, and in the advice that it ends with (0.1.0 to 0.4.0)."""
    return re.sub(rf"(service |(?<=from )|(?<=let )){name}(?![\w-])", replacement, message)


def is_unknown_route(message: str) -> bool:
    """Whether an error says that the daemon has no such route (0.1.0 to 0.4.0)."""
    return message == "page not found"


def name_not_found(message: str, kind: str, names: Iterable[str]) -> str:
    """The one of these names of which an error says that it is not found (0.3.0, 0.4.0)."""
    return next((name for name in names if message == f"{kind} {name} not found"), "")


def is_stale_without_leader(stale_reason: str) -> bool:
    """Whether an answer is marked as stale because there is no leader (0.1.0 to 0.4.0)."""
    return stale_reason.startswith("the swarm has no leader")


def missing_log_reasons(notice: str) -> str:
    """The reasons in the notice "some logs could not be retrieved …" (0.1.0, 0.2.0)."""
    return notice.rpartition("reasons: ")[2].strip()


def split_registry_error(text: str) -> tuple[str, str]:
    """The message and the advice in an error of the image store (0.2.0 to 0.4.0)."""
    message, _, advice = text.partition("; ")
    return message, advice


def is_halted_without_state(reason: str) -> bool:
    """Whether ``node.json`` says that its manager stopped without any state (0.3.0, 0.4.0)."""
    return reason == "its state directory was replaced by a copy without the cluster's state"


def cannot_start_again(restart_reason: str) -> bool:
    """Whether a daemon that needs a restart says that it would not start again (0.4.0)."""
    return restart_reason.startswith("its Python or its files were removed")


def repeats_warning(warning: str, shown: Iterable[str]) -> bool:
    """Whether a daemon's warning says what the command has shown already (0.1.0 to 0.4.0)."""
    return warning.endswith(tuple(shown))


def is_settled_by_import(warning: str) -> bool:
    """Whether a warning is about an unmanaged volume, or a port of dockerd (0.3.0, 0.4.0)."""
    return "swarmlet.volumes.policy" in warning or "dockerd" in warning


def why_of_printed_error(output: str) -> str:
    """The last ``why:`` line that a swarmlet command has printed, or "" (0.1.0 to 0.4.0)."""
    reasons = re.findall(r"^\s*why: *(.*\S)", output, re.MULTILINE)
    return reasons[-1] if reasons else ""


def is_socket_denied(why: str) -> bool:
    """Whether this is the reason why a user may not open the daemon's socket (0.1.0 to 0.4.0)."""
    return why.startswith("only root and the socket's group can open it")


def install_failed_to_start(output: str) -> bool:
    """Whether ``swarmlet install`` has failed at the start of the daemon (0.1.0 to 0.4.0)."""
    return "systemctl start " in output


def install_failure(output: str) -> str:
    """The error that ``swarmlet install`` has printed, with its reason (0.1.0 to 0.4.0)."""
    return ": ".join(re.findall(r"^ *(?:error|why): *(.*)", output, re.MULTILINE))
