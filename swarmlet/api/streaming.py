"""Sends the documents of :mod:`swarmlet.api.core.json_stream` as responses, in time slices."""

from itertools import chain
from typing import Final

from swarmlet.api.core.json_stream import Fragments
from swarmlet.api.handler import ApiCall, ApiResponse
from swarmlet.runtime.pacing import run_steps

#: A response of up to this many bytes is sent whole, with its length; a longer one in such chunks.
CHUNK_BYTES: Final = 128 * 1024


async def respond_json(call: ApiCall, document: Fragments) -> ApiResponse:
    """Build the response for a JSON document. It ends with a newline, as with Go's encoder."""
    fragments = chain(document, (b"\n",))
    first, has_more = await _next_chunk(call, fragments)
    if not has_more:
        return ApiResponse(first)
    headers = [(b"Content-Type", b"application/json")]
    return ApiResponse(
        headers=headers, stream=lambda: send_fragments(call, chain((first,), fragments))
    )


async def send_fragments(call: ApiCall, fragments: Fragments) -> None:
    """Send JSON fragments as the body of a response whose headers have been sent.

    Raises ResponseTruncated if the client stops reading.
    """
    has_more = True
    while has_more:
        chunk, has_more = await _next_chunk(call, fragments)
        await call.exchange.send_promptly(chunk)


async def _next_chunk(call: ApiCall, fragments: Fragments) -> tuple[bytes, bool]:
    """Encode the next chunk of a response. Also returns whether more may follow."""
    chunk = b"".join(await run_steps(_up_to(CHUNK_BYTES, fragments)))
    return chunk, len(chunk) >= CHUNK_BYTES


def _up_to(size: int, fragments: Fragments) -> Fragments:
    for fragment in fragments:
        yield fragment
        size -= len(fragment or b"")
        if size <= 0:
            return
