"""Times a changed line of a large image, from a distant laptop to its first answer.

swarmlet runs ``stack deploy --build``. Its peer is ``docker build``, ``docker push`` to Debian's
registry, and ``docker service update`` on a Swarm. Each has a manager and a worker, and both are
reached by ssh from one laptop, which has an engine of its own.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from scripts.benchmarks import laptop, line
from scripts.benchmarks.distribution import LAYERS, MIB, write_layers
from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.lab import say
from scripts.benchmarks.peers.deploy import page, time_until_seen
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.playground.progress import ConsoleStepReporter

_PORT: Final = 8080

_LAPTOP: Final = "w3"
_OURS: Final = ("m1", "w1")
_SWARM: Final = ("m2", "w2")

_DOCKERFILE: Final = (
    "FROM busybox:lab\n"
    + "".join(f"COPY {layer} /\n" for layer in range(LAYERS))
    + "COPY index.html /www/\n"
    + 'STOPSIGNAL SIGKILL\nCMD ["httpd", "-f", "-h", "/www"]\n'
)
#: The port is the worker's own, since Swarm's mesh needs IPVS, which not every kernel has.
_ON_WORKER: Final = "node.role==worker"
_STACK: Final = f"""
services:
  web:
    build: .
    ports: [{{target: 80, published: {_PORT}, mode: host}}]
    deploy: {{placement: {{constraints: [{_ON_WORKER}]}}}}
"""

#: Puts the long line between the laptop and its cable, with a router at the line's far end.
_FAR_AWAY: Final = f"""
ready=$(mktemp -u); mkfifo "$ready"
setsid "$0" "$1" >"$ready" 2>&1 </dev/null &
read -r _ <"$ready"; rm "$ready"
ip link set eth0 netns $!
ip route add default via {line.CLIENT}
nsenter -t $! -n sh -ec "
  ip address add $2/24 dev eth0; ip link set eth0 up; sysctl -qw net.ipv4.ip_forward=1
  iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE"
"""


def measure(options: argparse.Namespace, trials: int) -> list[Figure]:
    from tests.e2e import registry  # noqa: PLC0415 - it needs pytest, which --help does not

    laptop.require_programs(registry.PROGRAM)
    with ExitStack() as stack:
        playground = Playground.create(
            f"bench-{os.getpid()}",
            managers=2,
            workers=3,
            options=PlaygroundOptions(init=False),
            progress=ConsoleStepReporter(),
        )
        stack.callback(playground.down)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        peer = stack.enter_context(registry.running(playground.record.gateway, folder))
        race = _Race(playground, folder, peer.address)
        stack.enter_context(race.reachable_by_ssh())
        race.prepare(options.image_mib)
        ours, swarm = zip(*map(race.trial, range(trials + 1)), strict=True)
    title = f"{options.image_mib} MiB over ssh at {line.ROUND_TRIP * 1000:.0f} ms"
    return [
        Figure(f"{title}: first release, swarmlet", "s", ours[:1]),
        Figure(f"{title}: first release, Swarm", "s", swarm[:1]),
        Figure(f"{title}: a changed line, swarmlet", "s", ours[1:]),
        Figure(f"{title}: a changed line, Swarm", "s", swarm[1:]),
        ratio(f"{title}: a changed line, swarmlet / Swarm", ours[1:], swarm[1:], at_most(0.5)),
    ]


class _Race:
    def __init__(self, playground: Playground, folder: Path, registry: str) -> None:
        self._playground = playground
        self._folder = folder
        self._context = folder / "context"
        self._image = f"{registry}/app"

    @contextmanager
    def reachable_by_ssh(self) -> Iterator[None]:
        """Run sshd on both managers, and give the laptop an ssh that has their key."""
        managers = (_OURS[0], _SWARM[0])
        with laptop.reachable_by_ssh(self._playground, managers, self._folder) as programs:
            (programs / "docker").symlink_to(self._client_with_buildkit())
            yield

    def _client_with_buildkit(self) -> str:
        """The first ``docker`` on the PATH that has buildx, or is old enough to need none."""
        for client in filter(None, (shutil.which("docker", path=p) for p in os.get_exec_path())):
            words = ("env", "DOCKER_BUILDKIT=1", client, "build", "--help")
            if "--secret" in self._playground.run(_LAPTOP, *words, check=False).stdout:
                return client
        raise SwarmletError("needs a Docker client that can use BuildKit: install buildx")

    def prepare(self, mib: int) -> None:
        """Form both clusters, write the image's sources, and delay the laptop's packets."""
        self._playground.stop_daemon(*_SWARM, _LAPTOP)
        self._form(*_OURS, "socket")
        self._form(*_SWARM, "engine_socket")
        self._context.mkdir()
        write_layers(self._context, range(LAYERS), mib * MIB // LAYERS)
        (self._context / "Dockerfile").write_text(_DOCKERFILE)
        (self._context / "stack.yml").write_text(_STACK)
        address = self._playground.host(_LAPTOP).address
        self._playground.run(
            _LAPTOP, "sh", "-ec", _FAR_AWAY, sys.executable, line.__file__, address
        )

    def _form(self, manager: str, worker: str, socket: str) -> None:
        def swarm(host: str, *words: str) -> str:
            path = getattr(self._playground.layout.host(host), socket)
            command = ("docker", "-H", f"unix://{path}", "swarm", *words)
            return self._playground.run(host, *command).stdout.strip()

        address = self._playground.host(manager).address
        swarm(manager, "init", "--advertise-addr", address)
        token = swarm(manager, "join-token", "--quiet", "worker")
        swarm(worker, "join", "--token", token, f"{address}:2377")

    def trial(self, number: int) -> tuple[float, float]:
        """The seconds of swarmlet and of Swarm. They take turns in going first."""
        sides = [(_OURS[1], self._deploy), (_SWARM[1], self._build_push_update)]
        seconds = {
            host: self._time(host, f"{host} {number}", release, is_first=not number)
            for host, release in sides[:: -1 if number % 2 else 1]
        }
        say(f"   swarmlet {seconds[_OURS[1]]:.1f} s, Swarm {seconds[_SWARM[1]]:.1f} s")
        return seconds[_OURS[1]], seconds[_SWARM[1]]

    def _time(
        self, host: str, text: str, release: Callable[[bool], None], *, is_first: bool
    ) -> float:
        (self._context / "index.html").write_text(text)
        address = self._playground.host(host).address
        os.sync()
        return time_until_seen(
            partial(release, is_first), lambda: page(address, _PORT) == text, f"the page is {text}"
        )

    def _deploy(self, _is_first: bool) -> None:  # noqa: FBT001 - both sides are called alike
        swarmlet = (sys.executable, "-m", "swarmlet", "-H", self._url(_OURS[0]))
        self._on_laptop(
            *swarmlet, "stack", "deploy", "--build", f"-c{self._context}/stack.yml", "s"
        )

    def _build_push_update(self, is_first: bool) -> None:  # noqa: FBT001
        self._on_laptop("docker", "build", "--tag", self._image, str(self._context))
        self._on_laptop("docker", "push", self._image)
        service = ("docker", "-H", self._url(_SWARM[0]), "service")
        if is_first:
            port = f"--publish=target=80,published={_PORT},mode=host"
            create = ("create", "--name=web", f"--constraint={_ON_WORKER}", port)
            self._on_laptop(*service, *create, self._image)
        else:
            self._on_laptop(*service, "update", "--image", self._image, "web")

    def _url(self, host: str) -> str:
        return laptop.url(self._playground.host(host).address)

    def _on_laptop(self, *words: str) -> None:
        engine = self._playground.layout.host(_LAPTOP).engine_socket
        variables = (
            f"PATH={self._folder}/bin:{os.environ['PATH']}",
            f"DOCKER_HOST=unix://{engine}",
            "DOCKER_BUILDKIT=1",  # the older builder sends all 500 MiB for each build
        )
        try:
            self._playground.run(_LAPTOP, "env", *variables, *words)
        except subprocess.CalledProcessError as exc:
            raise SwarmletError(f"{' '.join(words)} failed: {exc.stderr}") from None
