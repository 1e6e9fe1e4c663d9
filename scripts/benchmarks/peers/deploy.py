"""Times the way from a changed line of the tutorial's application to its first answer."""

import http.client
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from scripts.benchmarks.guestbook import DOMAIN, STACK_FILE, Guestbook
from scripts.benchmarks.lab import PATIENCE, until
from scripts.benchmarks.peers.systems import System
from scripts.benchmarks.peers.table import ENGINES, SWARMLET, Sample
from scripts.practice_hosts import images

#: Seconds between two requests for the page. Each takes processor time from the deployment.
POLL: Final = 0.1

_PLAIN_PORT: Final = 8090


def deploy(system: System, trials: int) -> Iterator[list[Sample]]:
    """Alternate ``stack deploy --build`` with ``docker build`` and ``docker run`` on one host."""
    images.require_programs()
    playground, host = system.hosts.playground, system.wait_healthy()
    folder = playground.layout.data_dir / "guestbook"
    shutil.copytree(STACK_FILE.parent, folder)
    guestbook = Guestbook(playground, folder / STACK_FILE.name)
    by_hand = _ByHand(system, host, folder)
    address = system.hosts.address(host)
    ways = [
        (SWARMLET, partial(guestbook.deploy, host, 1), partial(page, address, 443, DOMAIN)),
        (ENGINES, by_hand.deploy, partial(page, address, _PLAIN_PORT)),
    ]
    for trial in range(trials + 1):  # the first one starts the database, and fills the caches
        samples = [
            Sample(name, "deploy", _time_change(folder, f"{name} {trial}", command, fetch))
            for name, command, fetch in ways[:: -1 if trial % 2 else 1]
        ]
        yield samples if trial else []


def _time_change(
    folder: Path, title: str, command: Callable[[], None], fetch: Callable[[], str]
) -> float:
    """Deploy a new page title, and return the seconds until a client first sees it."""
    source, tag = (STACK_FILE.parent / "app.py").read_text(), f"<title>{title}<"
    (folder / "app.py").write_text(source.replace("<title>Guestbook<", tag))
    return time_until_seen(command, lambda: tag in fetch(), f"the page has the title {title}")


def time_until_seen(command: Callable[[], None], is_seen: Callable[[], bool], what: str) -> float:
    """The seconds from a command's start until a client sees its effect. Raises its error."""
    began = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(command)

        def probe() -> bool:
            if running.done():
                running.result()
            return is_seen()

        until(probe, what, poll=POLL, patience=5 * PATIENCE)
        took = time.monotonic() - began
        running.result()
    return took


def page(address: str, port: int, domain: str = "") -> str:
    """The text at /, by HTTPS if there is a ``domain``; "" if there is no answer."""
    try:
        with closing(http.client.HTTPConnection(domain or address)) as connection:
            connection.sock = socket.create_connection((address, port), timeout=10)
            if domain:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                connection.sock = context.wrap_socket(connection.sock, server_hostname=domain)
            connection.request("GET", "/")
            return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException):
        return ""


class _ByHand:
    """The application as one container beside its database, without a cluster manager."""

    def __init__(self, system: System, host: str, folder: Path) -> None:
        layout = system.hosts.playground.layout
        self._engine = f"unix://{layout.host(host).engine_socket}"
        self._folder = folder
        password = layout.data_dir / "password"
        password.write_text("bench")
        password.chmod(0o444)
        self._options = ("-d", "--network=plain", f"-v={password}:/run/secrets/db_password:ro")
        self._docker("network", "create", "plain")
        self._docker(
            *("run", *self._options, "--name=db", "-e=POSTGRES_DB=guestbook"),
            *("-e=POSTGRES_PASSWORD_FILE=/run/secrets/db_password", images.POSTGRES),
        )

    def deploy(self) -> None:
        self._docker("build", "--tag=by-hand", str(self._folder))
        self._docker("rm", "--force", "web")
        self._docker(
            *("run", *self._options, "--name=web", "--init", f"-p={_PLAIN_PORT}:8080"),
            *("-e=PGHOST=db", "-e=PGUSER=postgres", "-e=PGDATABASE=guestbook", "by-hand"),
        )

    def _docker(self, *words: str) -> None:
        subprocess.run(["docker", "-H", self._engine, *words], capture_output=True, check=True)
