"""Detects managers of older releases."""

from swarmlet.cli.app import App
from swarmlet.client.api import RemoteError, is_unsupported, quote_segment
from swarmlet.client.system import get_versions
from swarmlet.model.since import Introduced, format_of_version, knows


def has_older_manager(app: App, stack: str) -> bool:
    """Whether a manager runs swarmlet 0.2 or older, detected by its lack of stack histories."""
    try:
        app.client.get(f"/swarmlet/stacks/{quote_segment(stack)}/deployments")
    except RemoteError as error:
        if is_unsupported(error):
            return True
        if error.status != 404:  # a new stack has no history
            raise
    return False


def manager_lacks(app: App, thing: Introduced) -> bool:
    """Whether the manager that answers is too old for something. It costs a request."""
    return not knows(format_of_manager(app), thing)


def format_of_manager(app: App) -> int:
    return format_of_version(get_versions(app.client).version_of("swarmlet"))
