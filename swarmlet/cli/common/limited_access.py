"""Checks permissions up front, so that a command is not refused after half of its changes."""

import msgspec

from swarmlet.cli.app import App
from swarmlet.client.api import RemoteError, is_unknown_route
from swarmlet.client.dial import TlsAddress
from swarmlet.model.api.grants import CHECK_CHANGES, Changes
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


def require_allowed(app: App, changes: Changes) -> None:
    """Raise RemoteError unless the caller may make all of these changes."""
    # A single request is refused as a whole anyway.
    if changes.stacks or sum(map(len, msgspec.structs.astuple(changes))) > 1:
        ask_first(app, CHECK_CHANGES.path, msgspec.to_builtins(changes))
