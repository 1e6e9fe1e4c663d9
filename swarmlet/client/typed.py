"""Calls the routes that are declared with their types (:mod:`swarmlet.model.api_routes`)."""

import msgspec

from swarmlet.client.api import Client, DaemonUnreachable, quote_segment
from swarmlet.model.api_routes import Reply, Request, TypedRoute


def ask(
    client: Client, route: TypedRoute[Request, Reply], request: Request, /, **segments: str
) -> Reply:
    """Send a request, and return the reply. Raises RemoteError or DaemonUnreachable."""
    path = route.path.format_map({key: quote_segment(text) for key, text in segments.items()})
    if route.method == "POST":
        answer = client.call("POST", path, body=msgspec.json.encode(request))
    else:
        answer = client.call(route.method, path, query=msgspec.to_builtins(request))
    try:
        return msgspec.convert(answer, route.reply)
    except msgspec.ValidationError as error:
        raise DaemonUnreachable(client.path, f"the answer cannot be read: {error}") from error
