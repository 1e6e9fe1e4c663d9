"""A site on three managers, with one name for each stack file in ``examples/way-in``."""

import re
import shutil
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from scripts.practice_hosts.images import libraries, root_archive
from swarmlet.playground.images import build_archive

from tests.e2e.cluster import eventually
from tests.e2e.laptop import Laptop
from tests.e2e.rebooting import Reboots
from tests.e2e.way_in.name_server import KEY, ZONE, run_name_server
from tests.e2e.way_in.provider import TOKEN, Provider
from tests.e2e.way_in.visitor import Visitor

EXAMPLES = Path(__file__).parents[3] / "examples" / "way-in"
FLOATING, BALANCER, DNS = WAYS = ("floating-address", "load-balancer", "dns-records")
HOSTS = ("a", "b", "c")
TTL = 2

_SERVER = "echo page >/tmp/index.html; exec httpd -f -p 80 -h /tmp"

Visitors = dict[str, list[Visitor]]


def missing_programs() -> list[str]:
    programs = ("hcloud", "knsupdate", "knotd", "haproxy")
    return [program for program in programs if not shutil.which(program)]


class Site:
    """The cluster, its provider and its name server. ``stack`` ends the last two."""

    def __init__(self, laptop: Laptop, folder: Path, stack: ExitStack) -> None:
        record = laptop.playground.record
        self.laptop = laptop
        self.addresses = [host.address for host in record.hosts]
        self.provider = stack.enter_context(Provider(record, folder))
        fixed = {FLOATING: self.provider.floating_address, BALANCER: self.provider.balancer_address}
        self.names = stack.enter_context(run_name_server(record.gateway, folder, fixed))
        self.reboots = stack.enter_context(Reboots(laptop.playground))
        self._folder = folder
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        laptop.environ |= {
            "ADDRESS": self.provider.floating_address,
            "DNS_SERVER": f"{self.names.address} {self.names.port}",
            "ZONE": ZONE,
            "RECORD": f"{DNS}.{ZONE}",
            "ADDRESSES": " ".join(self.addresses),
            "TTL": str(TTL),
        }

    def set_up(self, *settings: str) -> None:
        """Form the cluster with these options of ``update``, and deploy the site and all ways."""
        run = self.laptop.run
        run("setup", "--skip-traffic-check", *HOSTS)
        if settings:
            run("update", *settings)
        self._load_images()
        for name, value in {"hcloud-token": TOKEN, "dns-key": KEY}.items():
            (self._folder / name).write_text(f"{value}\n")
            run("secret", "create", name, str(self._folder / name))
        routes = [f"--route={way}.{ZONE},port=80" for way in WAYS]
        options = ("--name=web", "--replicas=3", "--init", "--no-resolve-image", *routes)
        run("service", "create", *options, "busybox:lab", "sh", "-c", _SERVER)
        self._tls.load_verify_locations(cadata=run("certificate", "root"))
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.deploy, WAYS))

    def deploy(self, way: str, *, fails: bool = False) -> str:
        words = ("--resolve-image=never", "-c", str(EXAMPLES / f"{way}.yml"), way)
        return self.laptop.run("stack", "deploy", *words, fails=fails)

    def _load_images(self) -> None:
        """Stand in for the official images: one is based on Alpine, and the other on Debian."""
        self._load_image(FLOATING, ["hcloud"], Entrypoint=["hcloud"])
        self._load_image(DNS, ["knsupdate", "bash", "timeout", "sort", "sleep", "tee"])

    def _load_image(self, way: str, programs: list[str], **config: list[str]) -> None:
        files = {Path("/bin", name): Path(str(shutil.which(name))) for name in programs}
        files |= {path: path for path in libraries(list(files.values()))}
        root = root_archive(files, re.compile("^$"), {}, {"tmp": 0})
        tags = re.findall(r"image: .*?(\S+:\S+)", (EXAMPLES / f"{way}.yml").read_text())
        config["Env"] = ["PATH=/bin", f"HCLOUD_ENDPOINT={self.provider.endpoint}"]
        archive = self._folder / "image.tar"
        archive.write_bytes(build_archive(root, tags, config))
        self.laptop.playground.load_image(archive)

    def published(self) -> list[str]:
        """Return the addresses of the name whose records follow the nodes."""
        return sorted(self.names.records(f"{DNS}.{ZONE}"))

    @contextmanager
    def visited(self, patience: float) -> Iterator[Visitors]:
        """Visit by all ways. The block begins and ends when all visitors are served."""
        eventually(lambda: self.published() == self.addresses, "all nodes are in DNS", within=120)
        visitors: Visitors = {way: [] for way in WAYS}
        with ExitStack() as stack:
            for way in WAYS:
                for keep in (True, False):
                    name = f"{way}.{ZONE}"
                    visitor = Visitor(name, self.names, self._tls, keep=keep, patience=patience)
                    visitors[way].append(stack.enter_context(visitor))
            _wait_until_served(visitors)
            for way in WAYS:
                for visitor in visitors[way]:
                    visitor.requests.clear()
            yield visitors
            _wait_until_served(visitors)


def _wait_until_served(visitors: Visitors) -> None:
    now = time.monotonic()

    def unserved() -> dict[str, object]:
        return {
            way: visitor.failures[-3:]
            for way in WAYS
            for visitor in visitors[way]
            if not visitor.is_served_since(now)
        }

    eventually(lambda: not unserved(), "the site answers by all ways", within=180, seen=unserved)
