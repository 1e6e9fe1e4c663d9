"""Orders by the DNS challenge with an image of this machine's lego, and a site behind a CDN."""

import re
import shutil
import socket
import ssl
import subprocess
import tarfile
import urllib.request
from contextlib import contextmanager

import pytest
import trustme
from swarmlet.features.https.proxy.haproxy import find_haproxy

from tests.e2e import registry
from tests.e2e.cluster import IMAGE, eventually
from tests.fakes.pebble import run_knot, run_pebble
from tests.needs import needs
from tests.ports import free_port

LEGO = shutil.which("lego")
pytestmark = [pytest.mark.release, *needs("pebble", "haproxy", "knotd", "lego")]

#: Managers and workers of its playground.
HOSTS = (1, 1)

KEY = "c3dhcm1sZXQgdGVzdHMgYmluZCB3aXRoIHRoaXMga2V5"
WIKI = "wiki.shop.test"


def push_lego(cluster, folder, image):
    """Push an image like the official one: a shell, and /lego as its entry point."""
    libraries = subprocess.run(("ldd", LEGO), capture_output=True, text=True, check=False).stdout
    cluster.engine("m1", "create", "--name=draft", IMAGE, "true")
    cluster.engine("m1", "export", f"--output={folder}/lego.tar", "draft")
    cluster.engine("m1", "rm", "draft")
    with tarfile.open(folder / "lego.tar", "a", dereference=True) as archive:
        archive.add(LEGO, "lego")
        for library in re.findall(r"/\S+", libraries):
            archive.add(library)
    cluster.engine("m1", "import", '--change=ENTRYPOINT ["/lego"]', f"{folder}/lego.tar", image)
    cluster.engine("m1", "push", image)
    cluster.engine("m1", "rmi", image)


@contextmanager
def strict_cdn(folder, origin, pebble):
    """Run a CDN that redirects to HTTPS and verifies the origin. Yields a visitor's request."""
    context = ssl.create_default_context(cadata=pebble.ca_bundle)
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    with urllib.request.build_opener(*handlers).open(f"{pebble.management}/roots/0") as root:
        (folder / "root.pem").write_bytes(root.read())
    trustme.CA().issue_cert(WIKI).private_key_and_cert_chain_pem.write_to_path(folder / "cdn.pem")
    plain, secure = free_port(), free_port()
    (folder / "cdn.cfg").write_text(
        f"listen cdn\n mode http\n retries 0\n option forwardfor\n bind 127.0.0.1:{plain}\n"
        f" bind 127.0.0.1:{secure} ssl crt {folder}/cdn.pem\n"
        " http-request redirect scheme https unless { ssl_fc }\n"
        f" server origin {origin}:443 ssl verify required ca-file {folder}/root.pem"
        f" sni str({WIKI})\n"
    )
    curl = (
        *("curl", "-skL", "-m5", "--noproxy", "*", "-o/dev/null", "-w%{http_code}"),
        *("--connect-to", f":80:127.0.0.1:{plain}", "--connect-to", f":443:127.0.0.1:{secure}"),
        f"http://{WIKI}/hostname",
    )
    with subprocess.Popen((find_haproxy(), "-q", "-f", folder / "cdn.cfg")) as process:
        try:
            yield lambda: subprocess.run(curl, capture_output=True, text=True, check=False).stdout
        finally:
            process.kill()


def lego_containers(cluster):
    return cluster.engine("m1", "ps", "-aq", "--filter=name=swarmlet-lego-").stdout.split()


def test_lego_in_a_container_gets_a_wildcard_behind_a_cdn_and_its_container_is_cleaned_up(
    cluster, tmp_path
):
    gateway = cluster.playground.record.gateway
    with (
        registry.running(gateway, tmp_path) as images,
        run_knot(tmp_path, "shop.test", KEY, gateway) as names,
        run_pebble(tmp_path, http_port=80, address=gateway, names=names) as pebble,
        socket.create_server((gateway, 0)) as silent_provider,
    ):
        image = f"{images.address}/lego:1"
        variables = (
            f"RFC2136_NAMESERVER={names}\nRFC2136_TSIG_KEY=acme\nRFC2136_POLLING_INTERVAL=0\n"
            f"LEGO_DNS_RESOLVERS={names}\nLEGO_DNS_PROPAGATION_DISABLE_ANS=true\n"
            f"RFC2136_TSIG_ALGORITHM=hmac-sha256.\nRFC2136_TSIG_SECRET={KEY}\n"
            f"HTTPREQ_ENDPOINT=http://{gateway}:{silent_provider.getsockname()[1]}\n"
            "HTTPREQ_HTTP_TIMEOUT=900\nSHELL_SYNTAX=it's $(text); exit\n"
        )
        cluster.swarmlet("m1", "secret", "create", "dns", "-", stdin=variables)
        (tmp_path / "ca.pem").write_text(pebble.ca_bundle)
        update = (
            *("update", f"--acme-lego-image={image}", "--acme-dns=shop.test=httpreq:dns"),
            *(f"--acme-directory={pebble.directory}", f"--acme-ca-bundle={tmp_path}/ca.pem"),
            f"--http-trusted-proxies={gateway}",
        )
        assert "cannot be pulled" in cluster.swarmlet("m1", *update, check=False).stderr
        push_lego(cluster, tmp_path, image)
        assert f"orders use the image {image}" in cluster.swarmlet("m1", *update).stderr
        assert image in cluster.swarmlet("m1", "doctor", "--only=lego").stdout

        create = ("service", "create", "--detach", "--no-resolve-image", "--init", "--name=web")
        route = (f"--http-hosts=*.shop.test,{WIKI}", "--http-port=8080")
        cluster.swarmlet("m1", *create, *route, IMAGE, "httpd", "-f", "-p8080", "-h/etc")
        silent_provider.settimeout(120)
        with silent_provider.accept()[0]:
            [container] = lego_containers(cluster)
            assert KEY not in cluster.engine("m1", "inspect", container).stdout
            cluster.playground.stop_daemon("m1", kill=True)
            eventually(lambda: not lego_containers(cluster), "lego's container is gone")
        cluster.engine("m1", "create", "--name=swarmlet-lego-00000000-00000000", image)
        cluster.playground.start_daemon("m1")
        cluster.wait_leader()

        with strict_cdn(tmp_path, cluster.address("w1"), pebble) as visit:
            eventually(lambda: visit() == "503", "the CDN refuses the origin")
            cluster.swarmlet("m1", "update", "--acme-dns=shop.test=rfc2136:dns")
            eventually(lambda: visit() == "200", "the CDN accepts the origin")
        assert pebble.certificates == 1
        eventually(lambda: not lego_containers(cluster), "no container of lego is left")
        cluster.remove("web")
