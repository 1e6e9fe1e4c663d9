"""``rm`` takes the start of an ID too, as in Docker. So it says what it has removed."""

from contextlib import suppress

from swarmlet.cli.app import App
from swarmlet.client.api import Client, RemoteError, quote_segment


def remove_object(app: App, client: Client, noun: str, reference: str) -> None:
    """Remove a service, a network, a secret or a config, and print ``reference``."""
    path, found = f"/{noun}s/{quote_segment(reference)}", None
    with suppress(RemoteError):  # the removal reports it
        found = client.get(path)
    client.delete(path)
    app.out(reference)
    if found and noun == "network":
        note_removal(app, noun, reference, found["Name"], found["Id"])
    elif found:
        note_removal(app, noun, reference, found["Spec"]["Name"], found["ID"])


def note_removal(app: App, noun: str, reference: str, name: str, ident: str) -> None:
    if reference not in (name, ident):
        app.note(f"{reference} was the {noun} {name} ({ident})")
