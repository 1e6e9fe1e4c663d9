"""Tells the admin of a cluster behind a CDN which of its headers do not reach the tasks."""

from collections.abc import Iterator
from typing import Final

from swarmlet.cli.app import App
from swarmlet.errors import SwarmletError
from swarmlet.model.https.settings import TRUSTED_HEADERS, TRUSTED_PROXIES

_NOTE: Final = (
    "only the client's address and scheme are taken from trusted proxies; if yours set further "
    f"X-Forwarded-… headers that tasks need, run swarmlet update {TRUSTED_HEADERS.flag} "
    "X-Forwarded-Host,… (or none, to end this note)"
)


def removed_headers_note(app: App) -> Iterator[str]:
    """One line, if the cluster trusts proxies and nobody has chosen their headers yet."""
    try:
        labels = app.client.get("/swarm")["Spec"].get("Labels") or {}
    except SwarmletError:
        return  # a worker cannot tell, and a note must not fail its command
    if TRUSTED_PROXIES.read(labels) and TRUSTED_HEADERS.name not in labels:
        yield _NOTE
