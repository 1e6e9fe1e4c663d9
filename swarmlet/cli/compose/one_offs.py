"""The containers that ``compose run`` has left. Compose counts the ended ones as orphans."""

from swarmlet.cli.app import App
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import ask
from swarmlet.model.api.one_offs import LIST_DETACHED, DetachedOneOff


def of_service(app: App, service: str) -> list[DetachedOneOff]:
    try:
        return ask(app.client, LIST_DETACHED, id=service)
    except RemoteError:  # only an admin has any, and only since 0.7
        return []


def settle_orphans(app: App, project: ComposeProject, *, removes: bool) -> None:
    """Remove the project's ended one-offs; or, under ``as-docker``, warn of them."""
    warns = is_standing_in() and not project.is_set("COMPOSE_IGNORE_ORPHANS")
    if not (removes or warns):
        return
    ended = [
        one_off
        for service in project.deployed.values()
        for one_off in of_service(app, service.details.id)
        if not one_off.running
    ]
    if removes:
        for one_off in ended:
            _remove(app, one_off)
    elif ended:
        names = ", ".join(sorted(one_off.name for one_off in ended))
        app.warn(f"orphan containers of compose run: {names}; add --remove-orphans to remove them")


def _remove(app: App, one_off: DetachedOneOff) -> None:
    try:
        app.client.delete(f"/containers/{one_off.container_id}")
    except RemoteError as error:
        # A leftover on a node that is down must not prevent a deployment.
        if error.status != 404:
            app.warn(f"the container {one_off.name} stays: {error.message}")
    else:
        app.note(f"container {one_off.name}  removed")
