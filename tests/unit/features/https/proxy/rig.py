"""A real HAProxy under its controller, with small HTTP servers on loopback as its tasks."""

import json
import ssl
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

import h11
import trio
import trio.testing
import trustme
from msgspec.structs import replace
from swarmlet.features.https.proxy.controller import ProxyController
from swarmlet.features.https.proxy.core.messages import ProxyCertificates
from swarmlet.features.https.proxy.haproxy import this_host
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.https.routes import RouteRecord
from swarmlet.net.plan.topology import Topology

from tests.ports import free_port
from tests.waiting import PATIENCE, eventually

CUT_ANSWER = (
    b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n"
    b"transfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n"
)
CA = trustme.CA()
NETWORK = NetworkRecord(id="n", name="n", subnet="127.31.0.0/16", gateway="127.31.0.1")


def pem_for(*names):
    return CA.issue_cert(*names).private_key_and_cert_chain_pem.bytes()


class Reply(NamedTuple):
    status: int
    headers: dict
    body: bytes

    @property
    def seen(self):
        """What the task received: its own name, the target, the headers, the body's size."""
        assert self.status == 200, self
        return json.loads(self.body)


async def _next_event(connection, stream):
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await stream.receive_some())
    return event


class Client:
    """One kept-alive connection, which never repeats a request."""

    def __init__(self, stream):
        self.stream = stream
        self._http = h11.Connection(h11.CLIENT, 1 << 20)

    @property
    def is_open(self):
        return self._http.our_state is h11.IDLE

    async def send(self, host, target="/", headers=(), method="GET", body=b""):
        length = [("content-length", str(len(body)))] if method != "GET" else []
        request = h11.Request(
            method=method, target=target, headers=[("host", host), *length, *headers]
        )
        for event in (request, h11.Data(body), h11.EndOfMessage()):
            await self.stream.send_all(self._http.send(event))
        response, data = await _next_event(self._http, self.stream), b""
        while response.status_code != 101 and isinstance(
            event := await _next_event(self._http, self.stream), h11.Data
        ):
            data += event.data
        if self._http.our_state is self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        headers = {name.decode(): value.decode() for name, value in response.headers}
        return Reply(response.status_code, headers, data)

    async def echoes(self):
        """Whether an upgraded connection still reaches its task."""
        await self.stream.send_all(b"ping")
        return await self.stream.receive_some() == b"ping"


class Rig:
    """The records of one node, and the proxy that follows them."""

    def __init__(self, directory, nursery):
        self.directory = directory
        self.port = free_port()
        self.host = this_host()._replace(http_port=free_port(), https_port=free_port())
        self.tables = ForwardingTables(
            me=1,
            peers={"me": PeerRecord(id="me", number=1, addr="127.0.0.1")},
            networks={"n": NETWORK},
        )
        #: The names of the servers, once for each request that they received.
        self.received = []
        self.requests = []
        #: The context with which the servers speak HTTPS.
        self.tls = None
        #: What the controller has reported of its requests.
        self.reports = []
        #: The lines for the logs of requests: a service, a time and a text.
        self.lines = []
        #: Makes the tasks close the answers to /cut, of which they have sent a part.
        self.cut = trio.Event()
        #: The IDs of the nodes from which this one is cut off.
        self.unreached = []
        self._nursery = nursery
        self._addresses = {}
        self._servers = {}
        self._daemon = trio.CancelScope()

    def stop_daemon(self):
        self._daemon.cancel()

    def start_daemon(self):
        """Start a controller, in place of the present one."""
        self.stop_daemon()
        self._daemon = scope = trio.CancelScope()
        self.controller = controller = ProxyController(
            self.directory,
            self._records,
            self.host,
            self.reports.append,
            lambda *line: self.lines.append(line),
            cut_off_from=lambda: self.unreached,
        )

        async def run():
            with scope:
                await controller.run()

        self._nursery.start_soon(run)

    async def _records(self):
        await trio.lowlevel.checkpoint()
        tables = self.tables
        return Topology(1, 4789, tables.peers.values(), [NETWORK], None), tables

    def address(self, name):
        number = self._addresses.setdefault(name, len(self._addresses) + 2)
        return f"127.31.{number // 250}.{number % 250 + 2}"

    def _set(self, table, key, record):
        rows = {k: v for k, v in (getattr(self.tables, table) | {key: record}).items() if v}
        self.tables = replace(self.tables, **{table: rows})
        self.controller.mark_changed()

    def route(self, *hosts, **fields):
        """A route without TLS. Names that are no fields of its record are options."""
        keys = sorted(fields.keys() - set(RouteRecord.__struct_fields__))
        options = tuple((f"swarmlet.http.{key.replace('_', '-')}", fields.pop(key)) for key in keys)
        return RouteRecord(hosts=hosts, port=self.port, options=options, **{"plain": True} | fields)

    def set_service(self, name, *routes, **fields):
        attachments = (Attachment("n", self.address(name)),)
        record = ServiceRecord(id=name, name=name, attachments=attachments, routes=routes, **fields)
        self._set("services", name, record)

    def set_task(self, name, **fields):
        """Set the record of a task, whose name begins with its service's and a dot."""
        record = TaskRecord(
            id=name,
            service_id=name.partition(".")[0],
            name=name,
            attachments=(Attachment("n", self.address(name)),),
            **{"serving": True, "node": 1} | fields,
        )
        self._set("tasks", name, record)

    def set_peer(self, ident="me", number=1, **fields):
        self._set("peers", ident, PeerRecord(id=ident, number=number, addr="127.0.0.1", **fields))

    def remove(self, name):
        self.close(name)
        self._set("tasks" if "." in name else "services", name, None)

    async def add_task(self, name, **fields):
        await self.listen(name)
        self.set_task(name, **fields)

    async def add_service(self, name, *routes, **fields):
        """Add a service with one task, NAME.1."""
        self.set_service(name, *routes, **fields)
        await self.add_task(f"{name}.1")

    async def certify(self, *names, **fields):
        pems = {name: pem_for(name) for name in names}
        await self.controller.set_certificates(ProxyCertificates(pems=pems, **fields))

    async def settle(self):
        """Wait until HAProxy has all routes, and all tasks that listen."""
        controller = self.controller
        await controller.wait_applied()
        wanted = {
            (self.address(task.id), self.port)
            for task in self.tables.tasks.values()
            if task.serving and task.node == 1 and task.id in self._servers
        }
        await eventually(
            lambda: wanted <= controller._probes.listening or not controller._wanted.routes
        )
        await eventually(controller._is_current)
        controller.mark_changed()
        await controller.wait_applied()

    async def listen(self, name):
        """Serve HTTP at the address of a task, or at the virtual address of a service."""
        self._servers[name] = scope = trio.CancelScope()

        async def serve(task_status):
            with scope:
                await trio.serve_tcp(
                    partial(self._serve, name),
                    self.port,
                    host=self.address(name),
                    task_status=task_status,
                )

        await self._nursery.start(serve)

    def close(self, name):
        self._servers.pop(name, trio.CancelScope()).cancel()

    async def _serve(self, name, stream):
        if self.tls:
            stream = trio.SSLStream(stream, self.tls, server_side=True, https_compatible=True)
        http = h11.Connection(h11.SERVER, 1 << 20)
        with suppress(trio.BrokenResourceError, h11.RemoteProtocolError):
            while isinstance(request := await _next_event(http, stream), h11.Request):
                size = 0
                while isinstance(event := await _next_event(http, stream), h11.Data):
                    size += len(event.data)
                self.received.append(name)
                self.requests.append(request)
                headers = [(key.decode(), value.decode()) for key, value in request.headers]
                if request.target == f"/crash/{name}".encode() or request.target == b"/crash":
                    return
                if request.target == b"/cut":
                    await stream.send_all(CUT_ANSWER)
                    await self.cut.wait()
                    return
                if request.target == b"/hang":
                    await trio.sleep_forever()
                if "upgrade" in dict(headers):
                    upgrade = [("upgrade", "echo"), ("connection", "upgrade")]
                    switch = h11.InformationalResponse(status_code=101, headers=upgrade)
                    await stream.send_all(http.send(switch))
                    async for data in stream:
                        await stream.send_all(data)
                    return
                seen = {"by": name, "target": request.target.decode(), "size": size}
                body = json.dumps(seen | {"headers": headers}).encode()
                response = h11.Response(
                    status_code=500
                    if request.target == b"/fail"
                    else int(dict(headers).get("status", 200)),
                    headers=[
                        ("content-length", str(len(body))),
                        *((key[7:], value) for key, value in headers if key.startswith("answer-")),
                    ],
                )
                events = (response, h11.Data(body), h11.EndOfMessage())
                await stream.send_all(b"".join(map(http.send, events)))
                if http.our_state is not h11.DONE:
                    return
                http.start_next_cycle()

    @asynccontextmanager
    async def connect(self, tls_name="", address="127.0.0.1", source=None, preface=b""):
        port = self.host.https_port if tls_name else self.host.http_port
        stream = await trio.open_tcp_stream(address, port, local_address=source)
        await stream.send_all(preface)
        if tls_name:
            context = ssl.create_default_context()
            CA.configure_trust(context)
            stream = trio.SSLStream(stream, context, server_hostname=tls_name)
        try:
            yield Client(stream)
        finally:
            await trio.aclose_forcefully(stream)

    async def get(self, host, target="/", *, tls=False, source=None, **options):
        async with self.connect(host if tls else "", source=source) as client:
            return await client.send(host, target, **options)

    def curl(self, host, target, *options):
        """The command line of a request by HTTPS, which prefers HTTP/2."""
        CA.cert_pem.write_to_path(ca := self.directory.parent / "ca.pem")
        authority = f"{host}:{self.host.https_port}"
        common = ["-sSN", "--noproxy", "*", "--cacert", ca, "--resolve", f"{authority}:127.0.0.1"]
        return ["curl", *common, *options, f"https://{authority}{target}"]

    async def served_by(self, host, target="/", **options):
        """The name of the server that answers a request, or the status if none does."""
        reply = await self.get(host, target, **options)
        return reply.seen["by"] if reply.status == 200 else reply.status

    @asynccontextmanager
    async def tunnel(self, host):
        """An upgraded connection, as a WebSocket is."""
        async with self.connect() as client:
            reply = await client.send(
                host, headers=[("upgrade", "echo"), ("connection", "upgrade")]
            )
            assert reply.status == 101
            yield client


@asynccontextmanager
async def open_rig(directory):
    async with trio.open_nursery() as nursery:
        rig = Rig(directory, nursery)
        rig.start_daemon()
        try:
            yield rig
        finally:
            nursery.cancel_scope.cancel()
            with trio.move_on_after(PATIENCE, shield=True):
                await trio.testing.wait_all_tasks_blocked()
                await rig.controller.haproxy.kill()
