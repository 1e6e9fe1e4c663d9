"""What the comparison needs of a cluster manager, and the two with Docker's API."""

import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import ClassVar, Final

import msgspec
from scripts.benchmarks.calls import Calls
from scripts.benchmarks.lab import HOSTS, MANAGERS, spec, until
from scripts.benchmarks.peers.hosts import LABEL, Hosts
from scripts.benchmarks.peers.table import SWARM, SWARMLET
from swarmlet.errors import FailedPrecondition
from swarmlet.model.json_types import Json
from swarmlet.playground import provision

#: A web server whose page is the container's host name.
_SERVER: Final = "mkdir /www; hostname >/www/index.html; exec httpd -f -h /www"


class System(ABC):
    """A cluster manager with its default settings. Managers run containers too."""

    name: ClassVar[str]
    #: The program that its hosts run as their engine.
    engine: ClassVar[str] = "dockerd"
    #: The API path that lists services.
    list_path: ClassVar[str]

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts

    @classmethod  # noqa: B027 - most systems need none
    def require_programs(cls) -> None:
        """Raise FailedPrecondition if this machine lacks a program that the hosts need."""

    @abstractmethod
    def cluster(self) -> AbstractContextManager[None]:
        """Form a cluster of the booted hosts, for the length of a ``with`` block."""

    @abstractmethod
    def api(self, host: str) -> Calls:
        """Return a client of a manager's API."""

    @abstractmethod
    def healthy_leader(self, host: str) -> str | None:
        """Return the leader's host if this manager reports all nodes and managers as healthy."""

    @abstractmethod
    def write(self, host: str, name: str) -> None:
        """Store a small encrypted value under a new name."""

    @abstractmethod
    def create(self, host: str, name: str, replicas: int) -> None:
        """Create a service, spread over the hosts. Its containers are labelled ``NAME-1``."""

    def create_servers(self, host: str, name: str, replicas: int, **_fields: Json) -> None:
        """Run a service in the system's own overlay network. By default it has none."""
        self.create(host, name, replicas)
        self.hosts.wait_running(replicas, lambda container: container.label == f"{name}-1")

    @abstractmethod
    def update(self, host: str, name: str, replicas: int) -> None:
        """Replace a service's containers, one at a time, with some labelled ``NAME-2``."""

    @abstractmethod
    def remove(self, host: str, name: str) -> None:
        """Remove a service."""

    @abstractmethod
    def list_command(self, host: str) -> list[str]:
        """Return the command line that lists the services."""

    @abstractmethod
    def version(self) -> str:
        """Return the version of the running system."""

    def wait_healthy(self) -> str:
        """Wait until all managers report a healthy cluster with one leader; returns its host."""

        def agreed() -> str | None:
            with suppress(OSError):
                leaders = {self.healthy_leader(host) for host in MANAGERS}
                return leaders.pop() if len(leaders) == 1 else None
            return None

        return until(agreed, f"all nodes of {self.name} are healthy", poll=0.25)


class DockerSwarm(System):
    """The swarm mode of the hosts' engines."""

    name = SWARM
    list_path = "/services"
    #: Its command line.
    program = "docker"

    def socket(self, host: str) -> Path:
        """Return the socket of a host's API."""
        return self.hosts.playground.layout.host(host).engine_socket

    def api(self, host: str) -> Calls:
        return Calls(self.socket(host))

    @contextmanager
    def cluster(self) -> Iterator[None]:
        first, *others = HOSTS

        def addresses(host: str) -> Json:
            return {"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": self.hosts.address(host)}

        self.api(first).send("POST", "/swarm/init", addresses(first))
        tokens = self.api(first).get("/swarm")["JoinTokens"]
        for host in others:
            body = addresses(host) | {
                "RemoteAddrs": [f"{self.hosts.address(first)}:2377"],
                "JoinToken": tokens["Manager" if host in MANAGERS else "Worker"],
            }
            self.api(host).send("POST", "/swarm/join", body)
        yield

    def healthy_leader(self, host: str) -> str | None:
        nodes = self.api(host).get("/nodes")
        ready = [node for node in nodes if node["Status"]["State"] == "ready"]
        managers = {
            node["Description"]["Hostname"]: node["ManagerStatus"]
            for node in ready
            if (node.get("ManagerStatus") or {}).get("Reachability") == "reachable"
        }
        if len(ready) < len(HOSTS) or len(managers) < len(MANAGERS):
            return None
        return next((name for name, status in managers.items() if status.get("Leader")), None)

    def write(self, host: str, name: str) -> None:
        secret = {"Name": name, "Data": b64encode(name.encode()).decode()}
        self.api(host).send("POST", "/secrets/create", secret)

    def create(self, host: str, name: str, replicas: int) -> None:
        self.api(host).send("POST", "/services/create", _service(name, replicas, 1))

    def create_servers(self, host: str, name: str, replicas: int, **fields: Json) -> None:
        """Run web servers in an overlay network. ``fields`` are added to the service's spec."""
        self.api(host).send("POST", "/networks/create", {"Name": name, "Driver": "overlay"})
        service = _service(name, replicas, 1) | fields
        service["TaskTemplate"]["Networks"] = [{"Target": name}]
        service["TaskTemplate"]["ContainerSpec"]["Command"] = ["sh", "-c", _SERVER]
        self.api(host).send("POST", "/services/create", service)
        self.hosts.wait_running(replicas, lambda container: container.label == f"{name}-1")

    def update(self, host: str, name: str, replicas: int) -> None:
        index = self.api(host).get(f"/services/{name}")["Version"]["Index"]
        path = f"/services/{name}/update?version={index}"
        self.api(host).send("POST", path, _service(name, replicas, 2))

    def remove(self, host: str, name: str) -> None:
        self.api(host).send("DELETE", f"/services/{name}")

    def list_command(self, host: str) -> list[str]:
        return [self.program, "-H", f"unix://{self.socket(host)}", "service", "ls"]

    def version(self) -> str:
        return str(self.api(HOSTS[0]).get("/version")["Version"]).partition("+")[0]


def _service(name: str, replicas: int, version: int) -> Json:
    service = spec(name, replicas)
    service["TaskTemplate"]["ContainerSpec"]["Labels"] = {LABEL: f"{name}-{version}"}
    return service | {"UpdateConfig": {"Parallelism": 1, "Order": "stop-first"}}


class Swarmlet(DockerSwarm):
    """This checkout. It gets the same requests as Docker Swarm, at its own socket."""

    name = SWARMLET
    program = str(Path(sys.executable).with_name("swarmlet"))

    def socket(self, host: str) -> Path:
        return self.hosts.playground.layout.host(host).socket

    @contextmanager
    def cluster(self) -> Iterator[None]:
        playground = self.hosts.playground
        playground.record = msgspec.structs.replace(playground.record, daemon=provision.DAEMON)
        playground.start_daemon(*HOSTS)
        with super().cluster():
            yield

    def version(self) -> str:
        return subprocess.check_output([self.program, "--version"], text=True).split()[-1]


class SwarmletOnPodman(Swarmlet):
    """This checkout, with Podman as the engine of each host."""

    name = "swarmlet on Podman"
    engine = str(Path(__file__).resolve().parents[3] / "tests/e2e/podman_engine")

    @classmethod
    def require_programs(cls) -> None:
        if not shutil.which("podman"):
            raise FailedPrecondition(
                "Podman is not installed", advice="put podman 5.4 or newer on the PATH"
            )

    def version(self) -> str:
        return subprocess.check_output(["podman", "--version"], text=True).split()[-1]
