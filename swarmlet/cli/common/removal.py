"""What the ``rm`` commands share."""

from collections.abc import Sequence
from contextlib import suppress

from swarmlet.cli.app import App, for_each_name
from swarmlet.client.api import Client, RemoteError, quote_segment
from swarmlet.client.typed import ask, decode
from swarmlet.model.api.docker.base import ApiObject
from swarmlet.model.api.docker.networks import ApiNetwork
from swarmlet.model.api_routes import Nothing, TypedRoute
from swarmlet.model.json_types import Json


def remove_each(app: App, route: TypedRoute[Nothing, Nothing], names: Sequence[str]) -> None:
    """Remove objects one by one, and print the name of each.

    The route's last segment takes an object's whole name.
    """
    segment = route.path.rpartition("/")[2].strip("{}")

    def remove(name: str) -> None:
        ask(app.client, route, **{segment: name})
        app.out(name)

    for_each_name(app, names, remove)


def remove_object(app: App, client: Client, noun: str, reference: str) -> Json:
    """Remove a service, network, secret or config, print ``reference``, and return the object."""
    path = f"/{noun}s/{quote_segment(reference)}"
    found = None
    with suppress(RemoteError):  # the removal reports it
        found = client.get(path)
    client.delete(path)
    app.out(reference)
    if found and noun == "network":
        network = decode(found, ApiNetwork)
        note_removal(app, noun, reference, network.name, network.id)
    elif found:
        removed = decode(found, ApiObject)
        note_removal(app, noun, reference, removed.spec.name, removed.id)
    return found


def note_removal(app: App, noun: str, reference: str, name: str, ident: str) -> None:
    """Say what was removed if the user gave only the start of its ID, as Docker allows."""
    if reference not in (name, ident):
        app.note(f"{reference} was the {noun} {name} ({ident})")
