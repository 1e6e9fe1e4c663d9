"""Tells the admin of an upgraded cluster which services the default volume policy would protect."""

from contextlib import suppress
from typing import Final

from swarmlet.cli.app import App
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.volumes.default_policy import SETTING

_PATH: Final = "/swarmlet/services-at-risk"


def risk_note(app: App) -> list[str]:
    """Lines that name the services at risk, and the command that protects them; none without."""
    names = []
    with suppress(SwarmletError):  # an older manager has no such policy
        names = app.client.get(_PATH)
    if not names:
        return []
    return [
        f"These services can start on another node with an empty volume: {', '.join(names)}",
        f"  to keep them with their data, without a restart: swarmlet update {SETTING.flag} move",
        f"  to go on as Swarm does, without this note: swarmlet update {SETTING.flag} none",
    ]


def require_default_policy(app: App) -> None:
    """Raise FailedPrecondition if the manager would store the setting, but not act on it."""
    if app.client.find(_PATH) is None:
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would ignore {SETTING.flag}",
            advice="upgrade swarmlet on all managers, then try again",
        )
