"""Reads facts from the sentences of older releases, which sent and stored no field for them."""

import re
from collections.abc import Callable, Iterable

from swarmlet.model.paths import ObstacleKind


def service_blamed_by_deployment(message: str, services: Iterable[str]) -> str:
    """The one of these services that a failed deployment's message begins with; "" if none.

    Managers of 0.3 and 0.4 wrote "NAME: reason", and their clients also "NAME did not …".
    """
    return next((name for name in services if message.startswith((f"{name}:", f"{name} "))), "")


def peer_obstacle_kind(obstacle: str) -> ObstacleKind:
    """The kind of the reason that a node of 0.3 or 0.4 gave for having no path to a peer."""
    if obstacle == "both are behind NAT":
        return ObstacleKind.BOTH_BEHIND_NAT
    if obstacle.endswith("packets of networks pass between nodes over IPv4 only"):
        return ObstacleKind.NO_IPV4
    return ObstacleKind.NO_TUNNEL


def service_with_inactive_routes(line: str) -> str:
    """The service's name in a line of 0.3 or 0.4 about route labels that have no effect."""
    return line.removeprefix("service ").partition(": ")[0]


def plain_failure(message: str, task_name: Callable[[str], str]) -> str:
    """The failure of an update or a deployment of 0.1 to 0.4, without Docker's phrases.

    ``task_name`` gives the words that stand for a task ID.
    """
    message = re.sub(r"\b(update|rollback) (paused|rolled back):? ", "", message)
    message = message.replace("task: non-zero exit", "non-zero exit")
    message = re.sub(
        r"due to failure or early termination of (task \w+)", r"\1 has failed", message
    )
    return re.sub(r"\btask ([0-9a-z]{25})\b", lambda match: task_name(match[1]), message)
