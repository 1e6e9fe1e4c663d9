"""Warns of databases that are mounted as one file, and have their journal in the container."""

from collections.abc import Collection
from contextlib import suppress

from swarmlet.cli.app import App
from swarmlet.client.typed import ask_if_supported
from swarmlet.errors import SwarmletError
from swarmlet.model.api.anonymous_files import LIST_JOURNALS, JournalQuery


def warn_of_loose_journals(app: App, *, services: Collection[str] = (), node_id: str = "") -> None:
    """Warn of the journals of these services, or else of those on a node."""
    with suppress(SwarmletError):  # the command's own work does not depend on the answer
        found = ask_if_supported(app.client, LIST_JOURNALS, JournalQuery(",".join(services)))
        meant = (each for each in found or () if node_id in {"", each.node_id})
        for line in dict.fromkeys(f"{each.danger}; {each.advice}" for each in meant):
            app.warn(line)
