"""The API on TCP: client authentication, revocation, and raw streams."""

import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace
from swarmlet.api.http.http1 import HttpLimits
from swarmlet.api.server import Api
from swarmlet.api.tcp_server import RemoteApi
from swarmlet.cli.common.terminal import relay
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError, TlsAddress
from swarmlet.client.dial import NoneReachable
from swarmlet.model.json_types import Json
from swarmlet.model.specs import Role
from swarmlet.rpc.listener import RemoteNode, dial, serve
from swarmlet.runtime.clock import SECOND, Instant, Nanos, wall_clock
from swarmlet.security import ca
from swarmlet.security.ca import MANAGER_NAME
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context, server_context
from swarmlet.state.commands import PutCluster, PutGrants

from tests.fakes import identity
from tests.fakes.backend import FakeBackend
from tests.fakes.engine import Visit
from tests.unit.api.access.stacks import service_body
from tests.unit.api.http_client import Client as HttpClient
from tests.unit.api.http_client import ask, connected
from tests.unit.api.routes.test_swarm import SPEC
from tests.unit.rpc.test_admission import hello
from tests.waiting import PATIENCE, eventually

PING = b"GET /_ping HTTP/1.1\r\nHost: x\r\n\r\n"


class Rig:
    """A manager's API on TCP, and clients of it in threads."""

    def __init__(self, backend: FakeBackend, api: Api, port: int, folder: Path) -> None:
        self.backend, self.api, self.port, self.folder = backend, api, port, folder
        self.opened: list[trio.SocketStream] = []

    @property
    def root(self) -> Any:
        assert self.backend.store.cluster is not None
        return self.backend.store.cluster.root_ca

    async def enroll(self, name: str, *, life: int = 0) -> Path:
        """Create a client and return the directory of its certificate files."""
        key = ca.new_key()
        body = {"Name": name, "SigningRequest": ca.signing_request(key).decode(), "Life": life}
        async with connected(self.api.http) as client:
            answer: Json = (await client.ask("POST", "/swarmlet/clients/create", body)).json
        return self.save(name, key, answer["Certificate"])

    def save(self, name: str, key: bytes, cert: str) -> Path:
        certs = self.folder / name
        certs.mkdir()
        for file, text in (("key", key.decode()), ("cert", cert), ("ca", self.root.cert)):
            (certs / f"{file}.pem").write_text(text)
        return certs

    async def call(self, certs: Path, method: str, path: str, *, host: str = "127.0.0.1") -> Json:
        client = Client(TlsAddress(host, self.port, certs), timeout=PATIENCE)
        return await trio.to_thread.run_sync(client.call, method, path)

    async def dial(self) -> trio.SocketStream:
        self.opened.append(await trio.open_tcp_stream("127.0.0.1", self.port))
        return self.opened[-1]

    async def connect(
        self, certs: Path, context: ssl.SSLContext | None = None
    ) -> trio.SSLStream[trio.SocketStream]:
        context = context or TlsAddress("", 0, certs).context()
        return trio.SSLStream(
            await self.dial(), context, server_hostname="localhost", https_compatible=True
        )


def install_real_ca(backend: FakeBackend) -> None:
    cluster = backend.store.cluster
    assert cluster is not None
    changed = replace(cluster, root_ca=ca.create_root(wall_clock()))
    backend.apply(PutCluster(cluster=changed, expect=cluster.version))


@pytest.fixture
def backend():
    backend = FakeBackend(works=True)
    backend.now = wall_clock
    install_real_ca(backend)
    return backend


@pytest.fixture
async def rig(api, backend, tmp_path):
    async with served(api, backend, tmp_path) as rig:
        yield rig


@asynccontextmanager
async def served(api: Api, backend: FakeBackend, folder: Path, **limits: int) -> AsyncIterator[Rig]:
    remote = RemoteApi(
        api.handle, backend, hosts=lambda: ["localhost", "127.0.0.1"], limits=HttpLimits(**limits)
    )
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(remote.serve, listeners)
        rig = Rig(backend, api, listeners[0].socket.getsockname()[1], folder)
        try:
            yield rig
        finally:
            for stream in rig.opened:
                await trio.aclose_forcefully(stream)
            nursery.cancel_scope.cancel()


async def test_a_client_with_a_certificate_of_the_cluster_gets_in(rig):
    certs = await rig.enroll("laptop")
    assert [node["ID"] for node in await rig.call(certs, "GET", "/nodes")]
    assert await rig.call(certs, "GET", "/nodes", host="localhost")


async def test_the_history_records_the_name_of_a_remote_client(rig):
    certs = await rig.enroll("laptop")
    client = Client(TlsAddress("127.0.0.1", rig.port, certs), timeout=PATIENCE)
    await trio.to_thread.run_sync(client.post, "/services/create", SPEC)
    [change] = await rig.call(certs, "GET", "/swarmlet/services/web/history")
    author = change["Author"]
    assert (author["Client"], author["Address"], author["User"]) == ("laptop", "127.0.0.1", "")


async def test_a_closed_port_is_reported_as_having_no_listener(rig):
    """The advice about stale socket files applies only to unix sockets."""
    certs = await rig.enroll("laptop")
    with socket.socket() as mute:
        mute.bind(("127.0.0.1", 0))
        client = Client(TlsAddress("127.0.0.1", mute.getsockname()[1], certs))
        with pytest.raises(DaemonUnreachable) as caught:
            await trio.to_thread.run_sync(client.get, "/nodes")
    assert caught.value.why == "no program listens on that port"


async def test_a_manager_that_is_frozen_or_gone_is_passed_over(rig, monkeypatch):
    """The frozen manager's kernel accepts the connection, but the handshake never completes."""
    monkeypatch.setattr("swarmlet.client.api.DIAL_TIMEOUT", 0.2)
    certs = await rig.enroll("laptop")
    with socket.socket() as frozen, socket.socket() as gone:
        for item in (frozen, gone):
            item.bind(("127.0.0.1", 0))
        frozen.listen()
        ports = (frozen.getsockname()[1], gone.getsockname()[1], rig.port)
        first, *others = (TlsAddress("127.0.0.1", port, certs) for port in ports)
        client = Client(first, others)
        assert await trio.to_thread.run_sync(client.get, "/nodes")
        assert client.path == others[-1]


async def test_creating_and_revoking_clients_retries_on_conflict(rig):
    """These requests name no cluster version, so concurrent writes are no conflict."""
    rig.backend.conflicts = 4
    certs = await rig.enroll("laptop")
    assert rig.backend.conflicts == 0
    assert await rig.call(certs, "GET", "/nodes")
    rig.backend.conflicts = 4
    await rig.call(certs, "DELETE", "/swarmlet/clients/laptop")
    cluster = rig.backend.store.cluster
    assert cluster is not None
    assert cluster.api_clients == ()


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("DELETE", "laptop", None), ("POST", "laptop/update", {"Role": "viewer"})],
)
async def test_a_client_that_takes_away_its_own_rights_gets_the_answer(rig, method, path, body):
    """The answer waits until the server has closed the client's other connection."""
    certs = await rig.enroll("laptop")
    idle, propose = await rig.connect(certs), rig.backend.propose
    assert (await HttpClient(idle).ask("GET", "/_ping")).status == 200

    async def propose_slowly(*commands):
        await propose(*commands)
        assert await read_all(idle) == b""

    rig.backend.propose = propose_slowly
    writing = await rig.connect(certs)
    assert (await HttpClient(writing).ask(method, f"/swarmlet/clients/{path}", body)).status < 300
    assert await read_all(writing) == b""


async def test_a_revoked_client_cannot_finish_a_write_whose_body_it_held_back(rig, monkeypatch):
    monkeypatch.setattr("swarmlet.api.tcp_server._ANSWER_WITHIN", 1e9)
    connection = await rig.connect(await rig.enroll("laptop"))
    head = b"POST /services/create HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n"
    await connection.send_all(head + b"Content-Length: 9\r\n\r\n")
    assert (await connection.receive_some()).startswith(b"HTTP/1.1 100")
    await ask(rig.api, "DELETE", "/swarmlet/clients/laptop")
    assert await read_all(connection) == b""


async def test_a_revoked_client_is_refused_and_its_connections_end(rig):
    certs = await rig.enroll("laptop")
    connection = await rig.connect(certs)
    await connection.send_all(PING)
    assert (await connection.receive_some()).startswith(b"HTTP/1.1 200")
    await rig.call(certs, "DELETE", "/swarmlet/clients/laptop")
    assert await connection.receive_some() == b""
    with pytest.raises(RemoteError, match="it was revoked") as refused:
        await rig.call(certs, "GET", "/nodes")
    assert refused.value.status == 403


async def test_new_rights_apply_to_the_next_request_of_an_open_connection(rig, monkeypatch):
    connection = HttpClient(await rig.connect(await rig.enroll("laptop")))
    monkeypatch.setattr(RemoteApi, "_end_revoked", lambda _: None)
    assert (await connection.ask("GET", "/swarm")).status == 200
    await ask(rig.api, "POST", "/swarmlet/clients/laptop/update", {"Role": "viewer"})
    assert (await connection.ask("GET", "/swarm")).status == 403
    await ask(rig.api, "DELETE", "/swarmlet/clients/laptop")
    assert "it was revoked" in (await connection.ask("GET", "/nodes")).message


async def test_a_change_of_rights_ends_only_that_clients_streams(rig):
    changed, other = [await rig.connect(await rig.enroll(name)) for name in ("laptop", "ci")]
    await changed.send_all(b"GET /swarmlet/board HTTP/1.1\r\nHost: x\r\n\r\n")
    await other.do_handshake()
    assert (await changed.receive_some()).startswith(b"HTTP/1.1 200")
    await ask(rig.api, "POST", "/swarmlet/clients/laptop/update", {"Role": "viewer"})
    with trio.fail_after(30):
        while await changed.receive_some():
            pass
    await other.send_all(PING)
    assert (await other.receive_some()).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(("own", "granted"), [("a", "a"), ("a-1", "a-*"), ("a-*", "a-1")])
async def test_removing_a_grant_ends_a_deployers_connections(rig, own, granted):
    certs = await rig.enroll("ci")
    await ask(rig.api, "POST", "/swarmlet/clients/ci/update", {"Role": "deployer", "Stacks": [own]})
    rig.backend.apply(PutGrants(stack=granted, values={"capability": ("NET_ADMIN",)}, expect=0))
    connection = await rig.connect(certs)
    await connection.send_all(PING)
    assert (await connection.receive_some()).startswith(b"HTTP/1.1 200")
    version = rig.backend.store.grants[granted].version
    rig.backend.apply(PutGrants(stack=granted, values={}, expect=version))
    with trio.fail_after(30):
        assert await connection.receive_some() == b""


async def test_moving_a_service_ends_the_connections_of_clients_that_lose_it(rig):
    ident = (await ask(rig.api, "POST", "/services/create", service_body("a"))).json["ID"]
    connections = []
    for name, stacks in (("losing", ["a"]), ("keeping", ["a", "b"])):
        certs, rights = await rig.enroll(name), {"Role": "viewer", "Stacks": stacks}
        await ask(rig.api, "POST", f"/swarmlet/clients/{name}/update", rights)
        connections.append(HttpClient(stream := await rig.connect(certs)))
        assert (await connections[-1].ask("GET", f"/services/{ident}")).status == 200
        if name == "losing":
            losing = stream
    moved = service_body("b") | {"Name": "a_web"}
    version = rig.backend.store.service(ident).written
    await ask(rig.api, "POST", f"/services/{ident}/update?version={version}", moved)
    with trio.fail_after(10):
        assert await losing.receive_some() == b""
    assert (await connections[1].ask("GET", f"/services/{ident}")).status == 200


async def test_a_node_certificate_gives_no_api_access(rig):
    """It is from the same CA, but valid only between nodes."""
    key = ca.new_key()
    subject = ca.CertificateSubject("n1", Role.MANAGER, "c1")
    day = Nanos(24 * 3600 * SECOND)
    cert = ca.issue(rig.root, ca.signing_request(key), subject, now=wall_clock(), lifetime=day)
    with pytest.raises(RemoteError, match="belongs to a node"):
        await rig.call(rig.save("node", key, cert), "GET", "/nodes")


async def test_a_client_certificate_is_refused_on_the_node_port(rig, tmp_path):
    manager, root = identity.manager(tmp_path / "manager")
    cluster = rig.backend.store.cluster
    assert cluster is not None
    rig.backend.apply(PutCluster(cluster=replace(cluster, root_ca=root), expect=cluster.version))
    certs = await rig.enroll("laptop")
    key, cert = ((certs / f"{name}.pem").read_text() for name in ("key", "cert"))
    ours = IdentityFiles(tmp_path / "ours")
    ours.save(Identity("laptop", Role.MANAGER, "c1", key, cert, root.cert))
    greeted = []

    async def greet(stream: trio.abc.Stream, caller: RemoteNode) -> None:
        greeted.append(caller.node_id)
        await stream.send_all(b"!")

    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    addr = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    handlers = dict.fromkeys(AlpnProtocol, greet)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, listener, lambda: server_context(manager), handlers)
        for files in (manager, ours):
            for protocol in AlpnProtocol:
                stream = await dial(addr, client_context(files, protocol), name=MANAGER_NAME)
                assert await read_all(stream) == (b"!" if files is manager else b"")
                await trio.aclose_forcefully(stream)
        nursery.cancel_scope.cancel()
    assert greeted == ["m1"] * len(AlpnProtocol)


async def test_a_missing_or_foreign_certificate_is_refused(rig):
    certs = await rig.enroll("laptop")
    other, key = ca.create_root(wall_clock()), ca.new_key()
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    holder = ca.CertificateProfile("c1", "swarm-client", "laptop", names=(), uses=uses)
    day = Nanos(24 * 3600 * SECOND)
    forged = ca.sign(other, ca.signing_request(key), holder, now=wall_clock(), lifetime=day)
    with pytest.raises(DaemonUnreachable) as refused:
        await rig.call(rig.save("forged", key, forged), "GET", "/nodes")
    assert "your certificate is not valid for its cluster" in refused.value.why
    assert "swarmlet client renew NAME" in refused.value.advice
    nobody = await rig.connect(certs, ssl.create_default_context(cafile=certs / "ca.pem"))
    await nobody.send_all(PING)
    assert await read_all(nobody) == b""


async def test_a_client_that_trusts_a_replaced_ca_is_advised_to_get_a_new_certificate(rig):
    certs = await rig.enroll("laptop")
    (certs / "ca.pem").write_text(ca.create_root(wall_clock()).cert)
    with pytest.raises(DaemonUnreachable) as refused:
        await rig.call(certs, "GET", "/nodes")
    assert "void after ca --rotate" in refused.value.advice
    off = DaemonUnreachable(certs / "off.sock", "it is off")
    several = NoneReachable({certs / "off.sock": off, certs: refused.value})
    assert several.advice == refused.value.advice


async def test_a_client_on_a_slow_line_can_finish_its_handshake(rig, mock_clock):
    stream = await rig.connect(await rig.enroll("laptop"))
    line = stream.transport_stream

    async def receive_late(max_bytes=None):
        del line.receive_some  # only the manager's first message is late
        data = await line.receive_some(max_bytes)
        mock_clock.jump(7)
        await trio.testing.wait_all_tasks_blocked()
        return data

    line.receive_some = receive_late
    await stream.send_all(PING)
    assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")


async def test_plain_http_gets_no_answer(rig):
    stream = await rig.dial()
    await stream.send_all(PING)
    assert await read_all(stream) == b""


async def test_a_disconnect_at_any_point_leaks_no_file_descriptor(rig):
    certs = await rig.enroll("laptop")
    before = descriptors()
    for data in [hello(), hello()[:50], b"\x16", b"", PING] * 5:
        async with await trio.open_tcp_stream("127.0.0.1", rig.port) as stream:
            await stream.send_all(data)
    for data in (
        PING,
        PING[:20],
        b"POST /images/load HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n",
    ):
        await (await rig.connect(certs)).send_all(data)
        await trio.aclose_forcefully(rig.opened.pop())
    await eventually(lambda: descriptors() <= before)


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


async def test_a_worker_refuses_tcp_clients(rig):
    certs = await rig.enroll("laptop")
    rig.backend.become(replace(rig.backend.local_state(), role=Role.WORKER))
    with pytest.raises(DaemonUnreachable) as refused:
        await rig.call(certs, "GET", "/nodes")
    assert "it is not a manager" in refused.value.why


async def test_the_server_certificate_follows_a_new_ca_at_once(rig):
    old = await rig.enroll("old")
    install_real_ca(rig.backend)
    with pytest.raises(DaemonUnreachable, match="tcp://127") as refused:
        await rig.call(old, "GET", "/nodes")
    assert "manager of this cluster" in refused.value.why
    assert await rig.call(await rig.enroll("new"), "GET", "/nodes")


def rotate(backend: FakeBackend, *, to_the_end: bool) -> None:
    """Advance a CA rotation until the new CA issues certificates, or until it is the root."""
    cluster = backend.store.cluster
    assert cluster is not None
    successor = cluster.next_ca
    if successor is None:
        new = ca.create_root(wall_clock())
        successor = replace(new, cross=ca.cross_certify(cluster.root_ca, new, wall_clock()))
    changed = (
        replace(cluster, root_ca=successor, next_ca=None)
        if to_the_end
        else replace(cluster, next_ca=successor)
    )
    backend.apply(PutCluster(cluster=changed, expect=cluster.version))


async def states(rig: Rig) -> Json:
    async with connected(rig.api.http) as client:
        listed: Json = (await client.ask("GET", "/swarmlet/clients")).json
    return {item["Name"]: item["Void"] for item in listed}


async def test_a_ca_rotation_voids_older_client_certificates(rig):
    """Its open connections end too, so that they do not hide that new ones fail."""
    certs = await rig.enroll("laptop")
    await rig.enroll("ci")
    connection = await rig.connect(certs)
    await connection.send_all(PING)
    assert (await connection.receive_some()).startswith(b"HTTP/1.1 200")
    rotate(rig.backend, to_the_end=False)
    assert await states(rig) == {"ci": False, "laptop": False}
    assert await rig.call(certs, "GET", "/nodes")
    rotate(rig.backend, to_the_end=True)
    assert await read_all(connection) == b""
    assert await states(rig) == {"ci": True, "laptop": True}
    with pytest.raises(DaemonUnreachable):
        await rig.call(certs, "GET", "/nodes")
    certs.rename(certs.with_name("of-before"))
    assert await rig.call(await rig.enroll("laptop"), "GET", "/nodes")
    assert await states(rig) == {"ci": True, "laptop": False}


async def test_a_client_certificate_issued_during_a_rotation_stays_valid(rig):
    rotate(rig.backend, to_the_end=False)
    certs = await rig.enroll("laptop")
    assert await rig.call(certs, "GET", "/nodes")
    rotate(rig.backend, to_the_end=True)
    assert await rig.call(certs, "GET", "/nodes")
    assert await states(rig) == {"laptop": False}


async def test_an_expired_client_is_refused(rig):
    """The cluster's list of clients has the expiry, even if TLS accepts the certificate."""
    certs = await rig.enroll("brief", life=60 * SECOND)
    rig.backend.now = lambda: Instant(wall_clock() + 61 * SECOND)
    with pytest.raises(RemoteError, match="has expired"):
        await rig.call(certs, "GET", "/nodes")


async def test_a_client_is_served_again_when_the_managers_clock_is_corrected(rig):
    certs = await rig.enroll("ci")
    rig.backend.now = lambda: Instant(wall_clock() + 4000 * 86_400 * SECOND)
    trusting = TlsAddress("", 0, certs).context()
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    stream = await rig.connect(certs, trusting)
    await stream.send_all(PING)
    assert not (await stream.receive_some()).startswith(b"HTTP/1.1 200")
    rig.backend.now = wall_clock
    assert await rig.call(certs, "GET", "/nodes")


UPGRADED = b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n"


async def test_a_raw_stream_supports_half_close(rig, engine):
    """``exec -i`` with a file as input: EOF is passed on, and then the output arrives."""

    async def count(visit: Visit) -> None:
        stream = await visit.hijack(UPGRADED)
        size = 0
        while data := await stream.receive_some():
            size += len(data)
        await stream.send_all(b"%d bytes" % size)
        await stream.aclose()

    engine.scripts["/v1.41/exec/e/start"] = count
    stream = await rig.connect(await rig.enroll("laptop"))
    await stream.send_all(
        b"POST /v1.41/exec/e/start HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n"
        b"Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n{}"
    )
    assert (await stream.receive_some()).startswith(b"HTTP/1.1 101")
    await stream.send_all(b"x" * 1_000_000)
    # Like Go's CloseWrite; trio has no public method for it.
    await stream._retry(stream._ssl_object.unwrap, ignore_want_read=True)
    assert await read_all(stream) == b"1000000 bytes"


async def test_the_swarmlet_client_supports_raw_streams_with_half_close(rig, engine):
    """Much data flows both ways at once, and input ends while output is still arriving."""
    size = 3_000_000

    async def echo(visit: Visit) -> None:
        stream = await visit.hijack(UPGRADED + b"first,")  # at once with the head
        while data := await stream.receive_some():
            await stream.send_all(data)
        await stream.send_all(b",last")
        await stream.aclose()

    def talk(client: Client) -> bytes:
        output = bytearray()
        near, far = socket.socketpair()

        def send() -> None:
            far.sendall(b"x" * size)
            far.shutdown(socket.SHUT_WR)

        with near, far, client.upgrade("/v1.41/exec/e/start", {}) as there:
            writer = threading.Thread(target=send)
            writer.start()
            relay(client, there, output.extend, source=near.fileno(), watchers={})
            writer.join()
        return bytes(output)

    engine.scripts["/v1.41/exec/e/start"] = echo
    client = Client(TlsAddress("127.0.0.1", rig.port, await rig.enroll("laptop")), timeout=PATIENCE)
    output = await trio.to_thread.run_sync(talk, client)
    assert output == b"first," + b"x" * size + b",last"
    del engine.scripts["/v1.41/exec/e/start"]
    with pytest.raises(RemoteError):
        await trio.to_thread.run_sync(talk, client)


async def test_an_error_response_reaches_a_client_that_is_still_sending(rig):
    """If the server closed at once, a TCP reset would discard its response."""
    stream = await rig.connect(await rig.enroll("laptop"))
    head = b"POST /services/create HTTP/1.1\r\nHost: x\r\nContent-Length: 90000000\r\n\r\n"
    await stream.send_all(head + b" " * 9_000_000)
    assert (await read_all(stream)).startswith(b"HTTP/1.1 413")


async def read_all(stream: trio.abc.ReceiveStream) -> bytes:
    """Read a stream until EOF or until it breaks."""
    received = bytearray()
    with contextlib.suppress(trio.BrokenResourceError):
        while data := await stream.receive_some():
            received += data
    return bytes(received)


async def test_a_connection_beyond_the_limit_of_pending_handshakes_is_closed(
    api, backend, tmp_path, monkeypatch
):
    monkeypatch.setattr("swarmlet.rpc.listener.HANDSHAKE_TIMEOUT", 3600)
    async with served(api, backend, tmp_path, connections=1) as rig:
        certs = await rig.enroll("laptop")
        silent = await rig.dial()
        await trio.testing.wait_all_tasks_blocked(0.02)
        with pytest.raises(trio.BrokenResourceError):
            await (await rig.connect(certs)).do_handshake()
        await silent.send_eof()
        assert await silent.receive_some() == b""
        assert await rig.call(certs, "GET", "/nodes")


async def test_a_certificate_from_before_a_renewal_has_the_current_rights_until_revoked(rig):
    old, key = await rig.enroll("ci", life=3600 * SECOND), ca.new_key()
    body = {"SigningRequest": ca.signing_request(key).decode(), "Life": 10**6 * SECOND}
    answer = (await ask(rig.api, "POST", "/swarmlet/clients/ci/renew", body)).json
    new = rig.save("new", key, answer["Certificate"])
    rights = {"Role": "deployer", "Stacks": ["shop"], "DeployOnly": True}
    await ask(rig.api, "POST", "/swarmlet/clients/ci/update", rights)
    for certs, certificate in ((old, answer["Earlier"][0]), (new, answer)):
        caller = await rig.call(certs, "GET", "/swarmlet/whoami")
        assert caller.items() >= (rights | {"ExpiresAt": certificate["ExpiresAt"]}).items()
        warnings = []
        client = Client(TlsAddress("127.0.0.1", rig.port, certs), on_error=warnings.append)
        await trio.to_thread.run_sync(client.get, "/services")
        assert any("expires" in warning for warning in warnings) == (certs is old)
    await ask(rig.api, "POST", "/swarmlet/clients/ci/update", {"RevokeEarlier": True})
    await rig.call(new, "GET", "/services")
    with pytest.raises(RemoteError, match="revoked"):
        await rig.call(old, "GET", "/services")
