"""Benchmark of waking a sleeping service, compared with starting a container directly."""

import socket
import time
from typing import Final

from scripts.benchmarks.figures import Figure, at_most
from scripts.benchmarks.lab import HOSTS, IMAGE, PATIENCE, Lab, say, spec, until

PORT: Final = 8090
SERVER: Final = ["httpd", "-f"]


def wake(lab: Lab, trials: int) -> list[Figure]:
    """Time both until the first byte of a response. A TCP retransmission adds a second."""
    leader = lab.settle()
    body = spec(lab.name(), 1)
    body["TaskTemplate"]["ContainerSpec"]["Command"] = SERVER
    body["EndpointSpec"] = {"Ports": [{"PublishedPort": PORT, "TargetPort": 80}]}
    settings = {"min": "0", "idle": "5s", "interval": "1s"}
    body["Labels"] = {f"swarmlet.scale.{key}": value for key, value in settings.items()}
    service = lab.client(leader).post("/services/create", body)["ID"]
    lab.wait_count(leader, service, 1)
    woken, cold = [], []
    for trial in range(trials):
        until(lambda: lab.containers() == 0, "the service sleeps", poll=0.5)
        host = HOSTS[trial % len(HOSTS)]
        cold.append(_cold_start(lab, host))
        address = lab.playground.host(host).address
        called = time.monotonic()
        _request(address, PORT)
        woken.append(time.monotonic() - called)
        say(f"   {trial + 1}: woken through {host} {woken[-1]:.2f} s, by hand {cold[-1]:.2f} s")
    lab.remove(leader, service)
    extra = tuple(a - b for a, b in zip(woken, cold, strict=True))
    return [
        Figure("sleeping service: connect → answer", "s", tuple(woken)),
        Figure("container by hand: create → answer", "s", tuple(cold)),
        Figure("wake-up beyond a start by hand", "s", extra, at_most(1.0)),
    ]


def _cold_start(lab: Lab, host: str) -> float:
    engine, address = lab.engine(host), lab.playground.host(host).address
    ports = {"PortBindings": {"80/tcp": [{"HostPort": str(PORT + 1)}]}}
    body = {"Image": IMAGE, "Cmd": SERVER, "ExposedPorts": {"80/tcp": {}}, "HostConfig": ports}

    def answers() -> bool:
        try:
            _request(address, PORT + 1)
        except ConnectionError:
            return False
        return True

    called = time.monotonic()
    container = engine.post("/containers/create", body)["Id"]
    engine.post(f"/containers/{container}/start")
    until(answers, "the container answers")
    took = time.monotonic() - called
    engine.delete(f"/containers/{container}", {"force": "1"})
    return took


def _request(address: str, port: int) -> None:
    with socket.create_connection((address, port), PATIENCE) as sock:
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if not sock.recv(1):
            raise ConnectionError("the server closed the connection without an answer")
