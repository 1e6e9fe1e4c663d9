"""Copies of registries' images: logins, addresses, failures, and what other nodes then get."""

import base64
import http.client
import http.server
import json
import socket
import ssl
import subprocess
import threading
from collections import Counter
from contextlib import closing, contextmanager
from urllib.parse import parse_qs

import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.images.mirror import Download
from swarmlet.errors import NotAllowed, Unavailable
from swarmlet.features.images import downloads, messages, remote
from swarmlet.features.images.remote import find_endpoints
from swarmlet.model.images.manifests import digest_of
from swarmlet.model.images.store import ImageReference
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.node_faults import Fault
from swarmlet.state.commands import PutService

from tests.fakes.images import image_blobs, index_of
from tests.fakes.world import a_service
from tests.needs import needs
from tests.unit.features.images.test_store import LAYER, rig  # noqa: F401 - a fixture
from tests.waiting import eventually

AMD, ARM = image_blobs(LAYER), image_blobs(b"arm", architecture="arm64")
INDEX = index_of(amd64=AMD[-1], arm64=ARM[-1])
BASIC = "Basic " + base64.b64encode(b"me:pass:word").decode()
LOOPBACK = {"RegistryConfig": {"InsecureRegistryCIDRs": ["127.0.0.0/8"]}}


def login(**fields):
    return base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()


PASSWORD = login(username="me", password="pass:word")


class Registry(http.server.BaseHTTPRequestHandler):
    """Blobs lie behind a redirect. The repositories "private" and "basic" need a login."""

    def handle(self):
        is_plain = not isinstance(self.connection, ssl.SSLSocket)
        if not (is_plain and self.connection.recv(1, 2) == b"\x16"):  # a try with TLS
            super().handle()

    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        is_valid = (form["grant_type"], form["refresh_token"]) == (["refresh_token"], ["identity"])
        self.answer(200 if is_valid else 401, b'{"access_token": "member"}' if is_valid else b"")

    def do_GET(self):
        name, sent = self.path.rpartition("/")[2], self.headers["Authorization"]
        accepted = {"public": {"Bearer anybody", "Bearer member"}, "private": {"Bearer member"}}
        if self.path.startswith("/token"):
            token = {None: "anybody", BASIC: "member"}.get(sent)
            self.answer(200 if token else 403, json.dumps({"token": token or ""}).encode())
        elif self.path.startswith("/storage"):
            self.server.fetched[name] += 1
            self.answer(400 if sent else 200, self.server.blobs[name])
        elif sent in accepted.get(self.path.split("/")[2], {BASIC}):
            self.answer(307, b"", ("Location", f"/storage/{name}"))
        elif "/basic/" in self.path:
            self.answer(401, b"", ("WWW-Authenticate", 'Basic realm="x"'))
        else:
            self.answer(401, b"", ("WWW-Authenticate", f'Bearer realm="{self.server.url}/token"'))

    def answer(self, status, body, *headers):
        self.send_response_only(status)
        for header in (*headers, ("Content-Length", len(body))):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def serving(tls=None):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry) as server:
        server.host, server.fetched = f"127.0.0.1:{server.server_port}", Counter()
        server.url = f"{'https' if tls else 'http'}://{server.host}"
        server.blobs = {digest_of(blob): blob for blob in (*AMD, *ARM, INDEX)}
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def server(rig):  # noqa: F811
    rig.nodes["m1"].engine.info.return_value = LOOPBACK
    with serving() as server:
        yield server


@pytest.fixture
def cluster(rig):  # noqa: F811
    return rig


def name_of(server, repository, blob=INDEX):
    return f"{server.host}/{repository}@{digest_of(blob)}"


async def copy(cluster, name, auth="", stack="shop"):
    await cluster.nodes["m1"].mirror(Download(ImageReference.parse(name), stack, auth), {"amd64"})
    return cluster.view.images.resolve(name)


async def test_an_image_is_downloaded_once_and_only_for_the_platforms_of_the_nodes(cluster, server):
    image = await copy(cluster, name_of(server, "public"))
    assert server.fetched == Counter(map(digest_of, (*AMD, INDEX)))
    assert (image.cached, image.open_to, image.architectures) == (True, (), ("amd64",))
    path = f"{image.repository}/manifests/{digest_of(AMD[-1])}"
    assert (await cluster.http("w1", "GET", path)).body == AMD[-1]


@pytest.mark.parametrize(
    ("repository", "auth"),
    [
        ("private", PASSWORD),
        ("private", login(Username="me", Password="pass:word", email=None)),
        ("private", login(username="<token>", identitytoken="identity")),
        ("private", login(registrytoken="member")),
        ("basic", PASSWORD),
    ],
)
async def test_an_image_mirrored_with_any_kind_of_login_is_open_only_to_its_own_stack(
    cluster, server, repository, auth
):
    assert (await copy(cluster, name_of(server, repository), auth)).open_to == ("shop",)


@pytest.mark.parametrize("auth", ["", "%%%", login(username="me", password="expired")])
async def test_a_mirrored_image_is_not_opened_to_a_stack_whose_login_the_registry_refuses(
    cluster, server, auth
):
    name = name_of(server, "private")
    await copy(cluster, name, PASSWORD)
    with pytest.raises(Unavailable, match=r"HTTP 40[13]"):
        await copy(cluster, name, auth, stack="other")
    assert cluster.view.images.resolve(name).open_to == ("shop",)


async def test_a_public_image_of_a_cached_registry_is_open_to_all_despite_a_login(cluster, server):
    cluster.set(cache=server.url)
    assert (await copy(cluster, name_of(server, "public"), PASSWORD)).open_to == ()
    assert (await copy(cluster, name_of(server, "private"), PASSWORD)).open_to == ("shop",)


async def test_no_login_is_sent_without_tls_unless_the_engine_would_do_so(cluster, server):
    cluster.nodes["m1"].engine.info.return_value = {}
    with pytest.raises(Unavailable, match="https://"):
        await copy(cluster, name_of(server, "basic"), PASSWORD)


@needs("openssl")
async def test_a_registrys_own_ca_is_read_from_the_engines_folder(cluster, tmp_path, monkeypatch):
    certificate, key = self_signed(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    cluster.nodes["m1"].engine.info.return_value = {}
    monkeypatch.setattr(remote, "CERTIFICATE_FOLDERS", (tmp_path,))
    with serving(tls) as server:
        with pytest.raises(Unavailable, match="certificate"):
            await copy(cluster, name_of(server, "private"), PASSWORD)
        (tmp_path / server.host).mkdir()
        certificate.rename(tmp_path / server.host / "ca.crt")
        assert await copy(cluster, name_of(server, "private"), PASSWORD)


def self_signed(folder):
    certificate, key = folder / "server.pem", folder / "server.key"
    subject = ("-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1")
    words = ("req", "-x509", "-nodes", "-newkey", "ed25519", *subject)
    subprocess.run(["openssl", *words, "-out", certificate, "-keyout", key], check=True)
    return certificate, key


async def test_docker_hub_is_asked_after_the_engines_mirrors():
    info = {"RegistryConfig": {"Mirrors": ["http://127.0.0.1:5000/"]}}
    endpoints = await find_endpoints("docker.io", info)
    assert [(endpoint.url, endpoint.is_mirror) for endpoint in endpoints] == [
        ("http://127.0.0.1:5000", True),
        ("https://registry-1.docker.io", False),
    ]


async def test_a_mirror_is_not_sent_the_login_for_its_registry(server):
    reference = ImageReference.parse(name_of(server, "basic"))
    address = remote.RegistryAddress(server.url)
    assert await remote.RemoteRepository(address, reference, PASSWORD).read(reference.digest)
    mirror = remote.RemoteRepository(address._replace(is_mirror=True), reference, PASSWORD)
    with pytest.raises(Unavailable, match="HTTP 401"):
        await mirror.read(reference.digest)


async def test_the_platform_of_a_single_oci_manifest_is_read_from_its_registry(cluster, server):
    reference = ImageReference.parse(name_of(server, "private", ARM[-1]))
    assert (await cluster.nodes["m1"].platform_of(reference, PASSWORD)).architecture == "arm64"


async def test_the_leader_copies_a_services_image_and_reports_a_login_that_fails(
    cluster, server, monkeypatch
):
    monkeypatch.setattr(downloads, "RETRY_AFTER", (3600, 3600))
    cluster.set(copies="2")
    (task,) = cluster.leader.tasks
    service = a_service(image=name_of(server, "private", AMD[-1]), labels={STACK_LABEL: "shop"})

    async def deploy(auth):
        old = cluster.view.service(service.id)
        changed = replace(service, registry_auth=auth)
        await cluster.propose(PutService(service=changed, expect=old.version if old else 0))

    async def wait(*, retries):
        request = messages.CheckMirrored((service.id,), waits=True, retries=retries)
        while (progress := await (await task.leader()).check_mirrored(request)).pending:
            request = replace(request, retries=False)
        return progress.problems

    await deploy(login(username="me", password="expired"))
    assert "HTTP 403" in (await wait(retries=False))[service.id]
    assert not task.faults()[Fault.IMAGE_MIRROR], "one failure may be a hiccup"
    assert await wait(retries=True)
    assert "HTTP 403" in task.faults()[Fault.IMAGE_MIRROR]

    await deploy(PASSWORD)
    await eventually(lambda: cluster.view.images)
    assert await wait(retries=False) == {}
    assert len(cluster.view.images.ordered()[0].holders) == 2
    assert not task.faults()[Fault.IMAGE_MIRROR]


@pytest.mark.parametrize("way", ["blob", "manifest", "index"])
async def test_the_store_checks_permission_on_every_request_that_can_read_a_manifest(
    cluster, server, way
):
    image = await copy(cluster, name_of(server, "private", AMD[-1]), PASSWORD)
    method, path, body = {
        "blob": ("GET", f"own/blobs/{image.digest}", None),
        "manifest": ("GET", f"{image.repository}/manifests/{image.digest}", None),
        "index": ("PUT", "own/manifests/1", index_of(amd64=AMD[-1])),
    }[way]

    def require(action, name):
        if (action, name) == (messages.READ, image.digest):
            raise NotAllowed("closed")

    def request():
        connection.request(method, f"/v2/{path}", body)
        return connection.getresponse().status

    with closing(http.client.HTTPConnection("store")) as connection:
        connection.sock, far = socket.socketpair()
        cluster.nursery.start_soon(cluster.nodes["m1"].serve_client, far, require, require)
        assert await trio.to_thread.run_sync(request) == 403


async def test_a_copy_whose_files_all_nodes_have_lost_is_downloaded_again(cluster, server):
    service = a_service(image=name_of(server, "public", AMD[-1]))
    await copy(cluster, service.spec.template.container.image)
    await cluster.propose(PutService(service=service, expect=0))
    layer = cluster.store("m1") / "blobs" / digest_of(LAYER)
    layer.unlink()
    await cluster.nodes["m1"].repair(await cluster.nodes["m1"].sweep())
    await eventually(layer.exists)


async def test_one_deployment_fetches_a_manifest_once_but_not_for_another_login(cluster, server):
    name = name_of(server, "private", AMD[-1])
    reference, node = ImageReference.parse(name), cluster.nodes["m1"]
    await node.platform_of(reference, PASSWORD)
    await node.volumes_in_registry(reference, PASSWORD)
    await copy(cluster, name, PASSWORD)
    assert server.fetched[digest_of(AMD[-1])] == 1
    with pytest.raises(Unavailable, match="HTTP 401"):
        await node.platform_of(reference, "")
