"""Asks the daemon about several images at the same time, so that slow registries do not add up."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final
from urllib.parse import quote

from msgspec.structs import asdict

from swarmlet.cli.app import App
from swarmlet.client.api import Client, DaemonTimeout, RemoteError
from swarmlet.client.typed import ask
from swarmlet.model.api.image_lookups import (
    AT_ONCE,
    DECLARED_VOLUMES,
    DIGEST_TIMEOUT,
    LOOK_UP,
    Answer,
    DeclaredVolumesQuery,
    Lookup,
    LookupRequest,
    Question,
)
from swarmlet.model.api_routes import parameters_of

LOGIN_HEADER: Final = "X-Registry-Auth"


def look_up(app: App, question: Question, lookups: Sequence[Lookup]) -> list[Answer]:
    """Look up several images, and return the answers in order. Raises DaemonUnreachable."""
    if app.client.is_over_ssh and 1 < len(lookups) <= AT_ONCE:
        # An older manager, or one without a quorum, still answers each alone.
        with suppress(RemoteError):
            return list(ask(app.client, LOOK_UP, LookupRequest(question, tuple(lookups))).answers)
    timeout = DIGEST_TIMEOUT if question is Question.DIGEST else app.timeout
    ask_for = partial(look_up_one, app.client_with_timeout(timeout=timeout), question)
    if len(lookups) < 2:
        return list(map(ask_for, lookups))
    with ThreadPoolExecutor(max_workers=AT_ONCE) as pool:
        return list(pool.map(ask_for, lookups))


def look_up_one(client: Client, question: Question, lookup: Lookup) -> Answer:
    """Ask the daemon for one image's digest or ``VOLUME`` paths. Raises DaemonUnreachable."""
    if question is Question.DIGEST:
        path = f"/distribution/{quote(lookup.image, safe='/:@')}/json"
        query = lookup.query
    else:
        path = DECLARED_VOLUMES.path
        query = DeclaredVolumesQuery(image=lookup.image, **asdict(lookup.query))
    headers = {LOGIN_HEADER: lookup.login} if lookup.login else {}
    try:
        return Answer(200, client.call("GET", path, query=parameters_of(query), headers=headers))
    except RemoteError as error:
        return Answer(error.status, {"message": error.message})
    except DaemonTimeout as error:
        # Only for a digest does the daemon wait longer than we do, so the registry is to blame.
        if question is not Question.DIGEST:
            raise
        return Answer(503, {"message": error.why})
