"""A mock of Hetzner Cloud's API. Its floating address is a route, and its balancer is HAProxy."""

import ipaddress
import json
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Self
from urllib.parse import parse_qs, urlsplit

from swarmlet.playground.state import PlaygroundRecord

TOKEN = "t" * 64

#: The label of all servers.
LABEL = "way-in=true"

_ACTION = {"id": 1, "status": "success", "progress": 100}


class Provider(HTTPServer):
    """Serves the hosts of a playground, at this machine's address in their subnet."""

    def __init__(self, record: PlaygroundRecord, folder: Path) -> None:
        super().__init__((record.gateway, 0), _Handler)
        self.endpoint = f"http://{record.gateway}:{self.server_port}"
        self.token = TOKEN
        self.floating_address = str(ipaddress.ip_network(record.network)[200])
        self.balancer_address = str(ipaddress.ip_network(record.network)[201])
        _add_address(self.balancer_address, beside=record.gateway)
        #: The host that has the floating address.
        self.holder = ""
        #: When each move of the floating address began and ended.
        self.moves: list[tuple[float, float]] = []
        self._hosts = dict(enumerate(record.hosts, 1))
        self._floating = {"id": 1, "name": "way-in", "type": "ipv4", "ip": self.floating_address}
        self._services: dict[int, dict] = {}
        self._targets: list[dict] = []
        self._config = folder / "balancer.cfg"
        self._haproxy: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
        self._stop_balancer()

    def read(self, path: list[str], query: dict[str, list[str]]) -> dict:
        services = list(self._services.values())
        balancer = {"id": 1, "name": "way-in", "services": services, "targets": self._targets}
        kind = path[0]
        items = {
            "actions": [_ACTION],
            "servers": [{"id": ident, "name": host.name} for ident, host in self._hosts.items()],
            "floating_ips": [self._floating],
            "load_balancers": [balancer],
        }[kind]
        if len(path) == 2:
            return {kind.removesuffix("s"): items[int(path[1]) - 1]}
        if "name" in query:
            items = [item for item in items if item["name"] in query["name"]]
        return {kind: items}

    def act(self, action: str, body: dict) -> bool:
        """Return whether the action was accepted. As at Hetzner, nothing can be added twice."""
        match action:
            case "assign":
                self.assign(body["server"])
                return True
            case "add_service" if body["listen_port"] not in self._services:
                self._services[body["listen_port"]] = {"health_check": {"protocol": "tcp"}} | body
            case "update_service" if body["listen_port"] in self._services:
                self._services[body["listen_port"]] |= body
            case "add_target" if body not in self._targets:
                self._targets.append(body)
            case _:
                return False
        self._restart_balancer()
        return True

    def assign(self, server: int) -> None:
        """Send all further packets to this server, also those of open connections."""
        host = self._hosts[server]
        began = time.monotonic()
        route = (self.floating_address, "via", host.address)
        subprocess.run(["ip", "route", "replace", *route], check=True)
        self.moves.append((began, time.monotonic()))
        self._floating["server"] = server
        self.holder = host.name

    def _restart_balancer(self) -> None:
        self._stop_balancer()
        if any(target["label_selector"]["selector"] == LABEL for target in self._targets):
            self._config.write_text("".join(map(self._section, self._services.values())))
            self._haproxy = subprocess.Popen(["haproxy", "-db", "-n", "100", "-f", self._config])

    def _section(self, service: dict) -> str:
        """The balancer does not retry, which would hide a node that left without notice."""
        check = service["health_check"]
        proxy = "send-proxy check-send-proxy" if service["proxyprotocol"] else ""
        lines = [
            f"listen port{service['listen_port']}",
            f"bind {self.balancer_address}:{service['listen_port']}",
            f"mode {service['protocol']}",
            f"source {self.balancer_address}",
            "retries 0",
            f"timeout connect {check['timeout']}s",
            f"timeout check {check['timeout']}s",
            "timeout client 1m",
            "timeout server 1m",
            f"option httpchk GET {check['http']['path']}",
            f"http-check expect status {','.join(check['http']['status_codes'])}",
            f"default-server check port {check['port']} inter {check['interval']}s",
            f"default-server fall {check['retries']} rise {check['retries']} {proxy}",
        ]
        for host in self._hosts.values():
            lines.append(f"server {host.name} {host.address}:{service['destination_port']}")
        return "\n".join(lines) + "\n"

    def _stop_balancer(self) -> None:
        if self._haproxy:
            self._haproxy.kill()
            self._haproxy.wait()


def _add_address(address: str, *, beside: str) -> None:
    """Add an address to the playground's bridge, with which it goes away."""
    listing = subprocess.check_output(["ip", "-brief", "address", "show", "to", beside], text=True)
    subprocess.run(["ip", "address", "add", f"{address}/32", "dev", listing.split()[0]], check=True)


class _Handler(BaseHTTPRequestHandler):
    server: Provider
    #: A host that loses power during a call would block the server.
    timeout = 2

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        path = url.path.strip("/").split("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Authorization"] != f"Bearer {self.server.token}":
            self._answer(401, {"error": {"code": "unauthorized", "message": "wrong token"}})
        elif self.command == "GET":
            self._answer(200, self.server.read(path, parse_qs(url.query)))
        elif self.server.act(path[-1], json.loads(body)):
            self._answer(201, {"action": _ACTION})
        else:
            self._answer(422, {"error": {"code": "invalid_input", "message": "refused"}})

    def do_POST(self) -> None:
        self.do_GET()

    def _answer(self, status: int, body: dict) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass
