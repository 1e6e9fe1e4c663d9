"""Refuses to replace the files that a container has in an anonymous volume with an empty one."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.client.api import RemoteError, is_unknown_route
from swarmlet.client.typed import ask
from swarmlet.errors import FailedPrecondition
from swarmlet.model.anonymous_files import LIST_ANONYMOUS
from swarmlet.model.api_routes import Nothing


def require_none(app: App, services: Collection[str]) -> None:
    """Refuse new containers for services with such files. Compose would hand the volumes on."""
    if not services:
        return
    try:
        report = ask(app.client, LIST_ANONYMOUS, Nothing())
    except RemoteError as error:
        if is_unknown_route(error):
            return  # the check by the image's declaration remains
        raise
    found = [each for each in report.found if each.service in services]
    if not found:
        return
    name = found[0].service
    own = {each.path: each.saving_command for each in found if each.service == name}
    raise FailedPrecondition(
        f"service {name} has files at {', '.join(own)} in no volume that the cluster keeps, and "
        "its next container would not find them; nothing was deployed",
        advice=f"save what you need with {' and '.join(own.values())}, then run "
        f"swarmlet service rm {name}, deploy again, and copy it back",
    )
