"""What the leader says of a server that redirects the request for a challenge."""

from functools import partial

import pytest
import trio
from swarmlet.features.https.certificates import orderer

HOST = "shop.example.com"


@pytest.mark.parametrize(
    ("target", "words"), [(HOST, "Behind a CDN"), (f"{HOST}.parked.test", "another server")]
)
async def test_only_a_redirect_to_the_same_name_gets_the_advice_for_a_cdn(
    nursery, addresses, monkeypatch, target, words
):
    async def redirect(stream):
        await stream.receive_some()
        await stream.send_all(f"HTTP/1.0 301 Moved\r\nLocation: https://{target}/\r\n\r\n".encode())

    [listener] = await nursery.start(partial(trio.serve_tcp, redirect, 0, host="127.0.0.1"))
    monkeypatch.setattr(orderer, "HTTP_PORT", listener.socket.getsockname()[1])
    addresses[HOST] = ["127.0.0.1"]
    assert words in await orderer.misdirection(HOST, "thumbprint")
