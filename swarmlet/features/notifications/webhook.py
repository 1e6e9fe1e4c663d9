"""Sends one request to a receiver, and describes the answer without the receiver's secret."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.notifications.redaction import shorten
from swarmlet.features import http_client
from swarmlet.features.notifications.forms import ReceiverRequest
from swarmlet.model.notifications import DeliveryResult
from swarmlet.model.receiver_urls import parse_receiver_url
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime.plain_text import one_line

#: Timeouts in seconds: until the status of the answer, and for the start of its body.
TIMEOUT: Final = 20.0
BODY_TIMEOUT: Final = 1.0

_BODY_BYTES: Final = 4_096
_SHOWN_BYTES: Final = 200


async def send_request(secret_url: str, request: ReceiverRequest) -> DeliveryResult:
    """Send a request. Any status from 200 to 299 is a success, whatever the body is."""
    url = parse_receiver_url(secret_url)
    address = f"{url.parts.scheme}://{url.authority}{url.target}"
    headers = dict(request.headers)
    headers |= {"Authorization": url.authorization} if url.authorization else {}
    response, failure = None, f"the receiver did not answer within {TIMEOUT:g} s"
    try:
        with trio.move_on_after(TIMEOUT) as timeout:
            async with http_client.request(
                request.method, address, peer="the receiver", headers=headers, body=request.body
            ) as response:
                timeout.deadline = trio.current_time() + BODY_TIMEOUT
                await response.read_body(_BODY_BYTES)
    except ConnectionLost as exc:
        failure = exc.message
    if response is None:
        return DeliveryResult(ok=False, answer=one_line(url.hide_in(failure)))
    status, retry_after = response.status, 0
    with suppress(KeyError, ValueError):
        retry_after = max(0, int(response.headers["retry-after"][:9]))
    text = url.hide_in(response.body.decode(errors="replace"))
    text = shorten(" ".join(one_line(text).split()), _SHOWN_BYTES)
    if 300 <= status < 400:
        text = "a redirect is not followed; add the receiver with its final URL"
    answer = ": ".join(filter(None, (f"HTTP {status}", text)))
    return DeliveryResult(ok=200 <= status < 300, answer=answer, retry_after=retry_after)
