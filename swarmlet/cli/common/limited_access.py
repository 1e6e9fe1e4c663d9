"""Checks permissions up front, so that a command is not refused after half of its changes."""

from swarmlet.cli.app import App
from swarmlet.client.api import RemoteError, is_unknown_route
from swarmlet.client.dial import TlsAddress
from swarmlet.model.json_types import Json


def is_limited(app: App) -> bool:
    """Whether the caller may be less than an admin. The socket and ssh are for admins."""
    return isinstance(app.client.path, TlsAddress)


def ask_first(app: App, path: str, body: Json) -> Json:
    """Ask whether changes are allowed; None for an admin or an old manager. Raises RemoteError."""
    if not is_limited(app):
        return None
    try:
        return app.client.post(path, body)
    except RemoteError as error:
        if not is_unknown_route(error):  # an older manager judges each request alone
            raise
        return None


def require_allowed(app: App, **changes: Json) -> None:
    """Raise RemoteError unless the caller may make all changes, such as ``Services=names``."""
    if "Stacks" in changes or sum(map(len, changes.values())) > 1:
        ask_first(app, "/swarmlet/changes/check", changes)
