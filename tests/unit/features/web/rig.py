"""The web server on a fake daemon, and a browser's requests to it without TLS."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import h11
import msgspec
import trio
from swarmlet.features.web.server import WebServer
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller
from wsproto import events
from wsproto.connection import Connection, ConnectionType

from tests.unit.api.http_client import Reply, ask_as, connected

HOST = "m1.example.com:9378"


class FakeFinder:
    """A fake :class:`swarmlet.features.problems.node.ProblemFinder`."""

    def __init__(self) -> None:
        self.problems = []
        self.answers = True

    async def refresh(self) -> bool:
        return self.answers

    async def find(self, _view) -> list:
        return self.problems


class Tab:
    """The browser's end of a WebSocket."""

    def __init__(self, stream) -> None:
        self.stream = stream
        self.protocol = Connection(ConnectionType.CLIENT)

    async def send(self, text: str) -> None:
        await self.stream.send_all(self.protocol.send(events.TextMessage(data=text)))

    async def receive(self) -> dict | None:
        """The next message; None if the server has closed the connection."""
        text = ""
        while True:
            for event in self.protocol.events():
                text += event.data
                if event.message_finished:
                    return msgspec.json.decode(text)
            if not (data := await self.stream.receive_some()):
                return None
            self.protocol.receive_data(data)

    async def view(self, address: str, containing: str = "<main") -> str:
        """Go to an address, and return its first HTML that contains a text."""
        await self.send(address)
        with trio.fail_after(60):
            while True:
                message = await self.receive()
                if message.get("address") == address and containing in message.get("html", ""):
                    return message["html"]


class Browser:
    """Keeps a cookie and a key, and sends the headers that the page's requests have."""

    def __init__(self, server: WebServer, api) -> None:
        self.server, self.api = server, api
        self.cookie, self.key = "", "none"

    def _head(self, method: str, target: str, **changed: str | None) -> h11.Request:
        headers = {"host": HOST, "origin": f"https://{HOST}", "cookie": self.cookie}
        headers |= {"swarmlet_key": self.key} | changed
        fields = [(name.replace("_", "-"), value) for name, value in headers.items() if value]
        return h11.Request(method=method, target=target, headers=fields)

    async def request(self, method: str, target: str, body=None, **changed: str | None) -> Reply:
        data = body if isinstance(body, bytes) else msgspec.json.encode(body or {})
        head = self._head(method, target, content_length=str(len(data)), **changed)
        async with connected(self.server.http) as client:
            await client.send(head, h11.Data(data=data), h11.EndOfMessage())
            return await client.reply()

    async def call(self, name: str, **body) -> Reply:
        return await self.request("POST", f"/api/{name}", body)

    async def link(self, caller: Caller = LOCAL_ADMIN, **rights) -> Reply:
        return await ask_as(self.api, caller, "POST", "/swarmlet/web-sessions/create", rights)

    async def log_in(self, caller: Caller = LOCAL_ADMIN, **rights) -> Reply:
        reply = await self.call("login", code=(await self.link(caller, **rights)).json["Code"])
        self.cookie, self.key = reply.headers["set-cookie"].partition(";")[0], reply.json["key"]
        return reply

    @asynccontextmanager
    async def tab(self, **changed: str | None) -> AsyncIterator[Tab | Reply]:
        """A tab that has sent its key, or the response that refused it."""
        upgrade = {"connection": "Upgrade", "upgrade": "websocket", "swarmlet_key": None}
        upgrade |= {"sec_websocket_key": "a" * 22 + "==", "sec_websocket_version": "13"}
        async with connected(self.server.http) as client:
            await client.send(
                self._head("GET", "/api/live", **upgrade | changed), h11.EndOfMessage()
            )
            reply = await client.reply()
            if reply.status == 101:
                await (tab := Tab(client.stream)).send(self.key)
                yield tab
            else:
                yield reply
