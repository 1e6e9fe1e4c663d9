"""Network benchmarks: the routing mesh against HAProxy, IPv6 against IPv4, overlays.

A shared machine's speed changes within seconds. So all variants run in short rounds, in alternating
order, and each figure is a ratio within one round. The load generator runs in a container, or on
this machine for published ports. Each variant has one server, so that the path is measured and not
the load.
"""

import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from scripts.benchmarks import image
from scripts.benchmarks.figures import Figure, at_least, at_most, ratio
from scripts.benchmarks.lab import IMAGE, WORKERS, Lab, at_once, say, until
from swarmlet.model.json_types import Json
from swarmlet.playground import machine
from swarmlet.playground.topology import ipv6_address

#: Seconds of load in each round, and connections at the same time.
SECONDS: Final = 1
CONNECTIONS: Final = 16

REPLICAS: Final = 10
NEAR, FAR = WORKERS
PLAIN_PORT: Final = 18_080
MESH_PORT: Final = 18_081
PROXY_PORTS: Final = {"local": 18_082, "remote": 18_083}

SERVE: Final = ("/usr/sbin/nginx", "-c", "/etc/nginx.conf")


@contextmanager
def servers(lab: Lab) -> Iterator[str]:
    """Run nginx twice on one host: as a published service, and behind the engine's own port.

    Yields the service's id.
    """
    leader = lab.settle()
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as folder:
        archive = Path(folder, "image.tar")
        image.build(archive)
        lab.playground.load_image(archive, [NEAR])
    lab.client(leader).post("/networks/create", {"Name": "bench", "Driver": "overlay"})
    service = lab.client(leader).post("/services/create", _server(NEAR))["ID"]
    with _plain(lab, NEAR):
        for host, port in ((NEAR, PLAIN_PORT), (NEAR, MESH_PORT), (FAR, MESH_PORT)):
            until(partial(_answers, _host_address(lab, host), port), f"{host}:{port} answers")
        yield service
    lab.clear(leader)
    until(lambda: lab.client(leader).delete("/networks/bench") is None, "the network is removed")


def traffic(lab: Lab, trials: int) -> list[Figure]:
    """Measure requests per second through ingress, a virtual address and HAProxy."""
    with servers(lab) as service, tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as folder:
        leader = lab.leader()
        client = lab.client(leader).post("/services/create", client_spec(NEAR))["ID"]
        backend = _address(lab.wait_running(leader, service, 1)[0])
        lab.wait_running(leader, client, 1)
        vip = virtual_address(lab.client(leader).get(f"/services/{service}"))
        with _ipv6(lab), _proxies(lab, Path(folder), backend):
            return _rounds(lab, trials, backend=backend, vip=vip, client=client)


def _rounds(lab: Lab, trials: int, *, backend: str, vip: str, client: str) -> list[Figure]:
    near, far = (_host_address(lab, host) for host in (NEAR, FAR))
    inside = container_of(lab, NEAR, client)
    ways: dict[str, Callable[[], float]] = {
        "ingress local": lambda: _here(f"http://{near}:{MESH_PORT}/"),
        "ingress remote": lambda: _here(f"http://{far}:{MESH_PORT}/"),
        "docker IPv6": lambda: _here(f"http://[{ipv6_address(near)}]:{PLAIN_PORT}/"),
        "IPv6 local": lambda: _here(f"http://[{ipv6_address(near)}]:{MESH_PORT}/"),
        "IPv6 remote": lambda: _here(f"http://[{ipv6_address(far)}]:{MESH_PORT}/"),
        "haproxy local": lambda: _here(f"http://{near}:{PROXY_PORTS['local']}/"),
        "haproxy remote": lambda: _here(f"http://{far}:{PROXY_PORTS['remote']}/"),
        "direct": lambda: rate_inside(lab, NEAR, inside, f"http://{backend}:80/"),
        "vip": lambda: rate_inside(lab, NEAR, inside, f"http://{vip}:80/"),
    }
    rates: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(trials):
        for name in (list(ways), list(reversed(ways)))[number % 2]:
            rates[name].append(ways[name]())
        row = ", ".join(f"{name} {values[-1]:,.0f}" for name, values in rates.items())
        say(f"   round {number + 1}: requests/s {row}")

    def compare(of: str, to: str, target: float | None = None) -> Figure:
        bound = at_least(target) if target is not None else None
        return ratio(f"{of} : {to}, requests/s", rates[of], rates[to], bound)

    return [
        compare("ingress local", "haproxy local", 1.0),
        compare("ingress remote", "haproxy remote", 1.0),
        Figure("ingress local, IPv4", "/s", tuple(rates["ingress local"])),
        Figure("ingress local, IPv6", "/s", tuple(rates["IPv6 local"])),
        compare("IPv6 local", "ingress local"),
        compare("IPv6 remote", "ingress remote"),
        compare("IPv6 local", "docker IPv6"),
        Figure("direct, same node, overlay", "/s", tuple(rates["direct"])),
        compare("vip", "direct", 0.95),
    ]


def services(lab: Lab, trials: int) -> list[Figure]:
    """Time the start and removal of ten replicas on an overlay, against plain containers.

    The plain containers are on the engines' default bridges, or in a new network on each engine.
    The latter is what overlay tasks use, and costs the engine more. The order alternates, and each
    part begins when the hosts are idle again.
    """
    leader = lab.settle()
    lab.client(leader).post("/networks/create", {"Name": "bench", "Driver": "overlay"})
    created, raw, alike, removed = (list[float]() for _ in range(4))

    def overlay() -> None:
        body = _spec(
            lab.name(), {"Image": IMAGE, "Command": ["sleep", "100000"]}, replicas=REPLICAS
        )
        body["TaskTemplate"]["ContainerSpec"]["StopSignal"] = "SIGKILL"
        began = time.monotonic()
        service = lab.client(leader).post("/services/create", body)["ID"]
        lab.wait_count(leader, service, REPLICAS)
        created.append(time.monotonic() - began)
        began = time.monotonic()
        lab.remove(leader, service)
        removed.append(time.monotonic() - began)

    parts: list[Callable[[], None]] = [
        lambda: raw.append(_by_hand(lab)),
        overlay,
        lambda: alike.append(_by_hand(lab, network="bench-plain")),
    ]
    for trial in range(trials):
        for part in parts[:: -1 if trial % 2 else 1]:
            lab.settle()
            part()
        say(
            f"   overlay {created[-1]:.2f} s, by hand {raw[-1]:.2f} s, "
            f"in networks {alike[-1]:.2f} s, rm {removed[-1]:.2f} s"
        )
    until(lambda: lab.client(leader).delete("/networks/bench") is None, "the network is removed")

    return [
        Figure(f"{REPLICAS} replicas on an overlay: create → all run", "s", tuple(created)),
        Figure(f"{REPLICAS} containers by hand on bridges", "s", tuple(raw)),
        Figure(f"{REPLICAS} containers by hand in new networks", "s", tuple(alike)),
        ratio(f"{REPLICAS} replicas : containers on bridges", created, raw, at_most(1.15)),
        ratio(f"{REPLICAS} replicas : containers in new networks", created, alike, at_most(1.1)),
        Figure(f"service rm of {REPLICAS} replicas", "s", tuple(removed)),
    ]


def _by_hand(lab: Lab, *, network: str = "bridge") -> float:
    """Time starting containers directly on all engines at once, with creating their network."""
    hosts = [host.name for host in lab.playground.status()]
    body = {
        "Image": IMAGE,
        "Cmd": ["sleep", "100000"],
        "HostConfig": {"NetworkMode": network},
    }
    made: list[tuple[str, str]] = []

    def run(number: int) -> None:
        host = hosts[number % len(hosts)]
        engine = lab.engine(host)
        container = engine.post("/containers/create", body)["Id"]
        engine.post(f"/containers/{container}/start")
        made.append((host, container))

    def plug(number: int) -> None:
        lab.engine(hosts[number]).post("/networks/create", {"Name": network, "Driver": "bridge"})

    began = time.monotonic()
    if network != "bridge":
        at_once(plug, len(hosts))
    at_once(run, REPLICAS)
    took = time.monotonic() - began
    for host, container in made:
        lab.engine(host).delete(f"/containers/{container}", {"force": "1"})
    if network != "bridge":
        for host in hosts:
            lab.engine(host).delete(f"/networks/{network}")
    return took


# --- what is measured against each other ----------------------------------------------------------


def _spec(name: str, container: Json, *, replicas: int = 1, host: str = "") -> Json:
    template: Json = {"ContainerSpec": container, "Networks": [{"Target": "bench"}]}
    if host:
        template["Placement"] = {"Constraints": [f"node.hostname=={host}"]}
    return {
        "Name": name,
        "TaskTemplate": template,
        "Mode": {"Replicated": {"Replicas": replicas}},
    }


def _server(host: str) -> Json:
    port = {"TargetPort": 80, "PublishedPort": MESH_PORT}
    spec = _spec("bench-server", {"Image": image.NAME, "Command": list(SERVE)}, host=host)
    return {**spec, "EndpointSpec": {"Ports": [port]}}


def client_spec(host: str) -> Json:
    idle = ["/bin/busybox", "sleep", "100000"]
    return _spec("bench-client", {"Image": image.NAME, "Command": idle}, host=host)


@contextmanager
def _ipv6(lab: Lab) -> Iterator[None]:
    """Set up IPv6 between this machine and the workers, only for the ``with`` block."""
    site, record = lab.playground.layout, lab.playground.record
    links = [(["ip"], record.gateway, site.bridge)]
    links += [(["ip", "-n", site.host(h).netns], _host_address(lab, h), "eth0") for h in WORKERS]
    with ExitStack() as stack:
        for ip, address, device in links:
            words = [f"{ipv6_address(address)}/64", "dev", device]
            machine.run([*ip, "addr", "add", *words, "nodad"])
            stack.callback(machine.run, [*ip, "addr", "del", *words])
        for host in WORKERS:
            address = ipv6_address(_host_address(lab, host))
            until(partial(_answers, address, MESH_PORT), "the relay listens")
        yield


def _answers(address: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((address, port), timeout=1):
        return True
    return False


@contextmanager
def _plain(lab: Lab, host: str) -> Iterator[None]:
    """Run a server container whose port the engine itself publishes."""
    engine = lab.engine(host)
    body = {
        "Image": image.NAME,
        "Cmd": list(SERVE),
        "ExposedPorts": {"80/tcp": {}},
        "HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": str(PLAIN_PORT)}]}},
    }
    container = engine.post("/containers/create", body)["Id"]
    engine.post(f"/containers/{container}/start")
    try:
        yield
    finally:
        engine.delete(f"/containers/{container}", {"force": "1"})


@contextmanager
def _proxies(lab: Lab, folder: Path, backend: str) -> Iterator[None]:
    """Run HAProxy for comparison with the mesh: on the backend's host, and on another host."""
    processes = []
    try:
        for where, host in (("local", NEAR), ("remote", FAR)):
            config = folder / f"haproxy-{where}.cfg"
            config.write_text(
                "global\n  nbthread 1\n"
                "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60s\n"
                "  timeout server 60s\n"
                f"listen bench\n  bind :{PROXY_PORTS[where]}\n  server one {backend}:80\n"
            )
            argv, environ = lab.playground.command_on(
                host, ["/usr/sbin/haproxy", "-db", "-f", str(config)]
            )
            processes.append(subprocess.Popen(argv, env=environ, stdout=subprocess.DEVNULL))
        yield
    finally:
        for process in processes:
            process.terminate()
            process.wait(timeout=10)


# --- load -----------------------------------------------------------------------------------------


def _here(url: str) -> float:
    return wrk_rate(wrk_command(url))


def rate_inside(lab: Lab, host: str, container: str, url: str) -> float:
    engine = lab.playground.layout.host(host).engine_socket
    return wrk_rate(["docker", "-H", f"unix://{engine}", "exec", container, *wrk_command(url)])


def wrk_command(url: str) -> list[str]:
    return ["/usr/bin/wrk", "-t1", f"-c{CONNECTIONS}", f"-d{SECONDS}s", url]


def wrk_rate(argv: list[str]) -> float:
    """Run wrk and return its requests per second."""
    return wrk_requests(argv)[1]


def wrk_requests(argv: list[str]) -> tuple[int, float]:
    """Run wrk and return its requests, and their rate, corrected for stolen processor time."""
    before = _processor_time()
    done = subprocess.run(
        argv, check=True, capture_output=True, text=True, timeout=SECONDS + 60
    ).stdout
    total, stolen = (now - then for now, then in zip(_processor_time(), before, strict=True))
    match = re.search(r"(\d+) requests in .*Requests/sec:\s+([\d.]+)", done, re.DOTALL)
    if not match or not int(match[1]):
        raise ConnectionError(f"{argv[-1]} answered no request")
    if "Non-2xx" in done:
        raise ConnectionError(f"{argv[-1]} answered with errors")
    return int(match[1]), float(match[2]) * total / max(1, total - stolen)


def _processor_time() -> tuple[int, int]:
    """Return the total and the stolen ticks of all processors since boot (proc(5))."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
    return sum(ticks[:8]), ticks[7]


# --- places ---------------------------------------------------------------------------------------


def _host_address(lab: Lab, host: str) -> str:
    return str(lab.playground.host(host).address)


def _address(task: Json) -> str:
    return str(task["NetworksAttachments"][0]["Addresses"][0]).partition("/")[0]


def virtual_address(service: Json) -> str:
    return str(service["Endpoint"]["VirtualIPs"][0]["Addr"]).partition("/")[0]


def container_of(lab: Lab, host: str, service: str) -> str:
    containers = lab.engine(host).get("/containers/json")
    label = "com.docker.swarm.service.id"
    return next(str(c["Id"]) for c in containers if c["Labels"].get(label) == service)
