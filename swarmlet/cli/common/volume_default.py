"""Tells the admin of an upgraded cluster which services the default volume policy would protect."""

from contextlib import suppress

from swarmlet.cli.app import App
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model.api.volumes import SERVICES_AT_RISK
from swarmlet.model.volumes.default_policy import SETTING


def risk_note(app: App) -> list[str]:
    """Lines that name the services at risk, and the command that protects them; none without."""
    names = []
    with suppress(SwarmletError):  # an older manager has no such policy
        names = ask(app.client, SERVICES_AT_RISK)
    if not names:
        return []
    return [
        f"These services can start on another node with an empty volume: {', '.join(names)}",
        f"  to keep them with their data, without a restart: swarmlet update {SETTING.flag} move",
        f"  to go on as Swarm does, without this note: swarmlet update {SETTING.flag} none",
    ]
