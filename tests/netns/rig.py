"""Hosts, containers and clients as network namespaces on one LAN.

A thread enters a namespace to create a socket, which any thread can then use.
"""

import contextlib
import ctypes
import itertools
import os
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.plan.constants import bridge_name
from swarmlet.net.plan.facts import PortOwner

from tests.netns.driven import PATIENCE, Driven

T = TypeVar("T")

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000

#: For names of namespaces and ports; a process may have several LANs at a time.
_NUMBERS = itertools.count()


def require() -> None:
    """Skip the test if namespaces cannot be created."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    for tool in ("ip", "nft", "iptables"):
        if shutil.which(tool) is None:
            pytest.skip(f"needs {tool}")


def sh(*words: str, stdin: str = "", check: bool = True) -> str:
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(words)}: {done.stderr}")
    return done.stdout


def eventually(condition: Callable[[], bool], patience: float = PATIENCE) -> None:
    deadline, pause = time.monotonic() + patience, 0.02
    while not condition():
        assert time.monotonic() < deadline, "it did not come true"
        time.sleep(pause)
        pause = min(2 * pause, 0.2)


class Namespace:
    """A network namespace."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = f"/var/run/netns/{name}"
        sh("ip", "netns", "add", name)
        self._file = Path(self.path).open()  # noqa: SIM115  # closed by delete
        #: A path to the namespace for processes in another mount namespace.
        self.elsewhere = f"/proc/{os.getpid()}/fd/{self._file.fileno()}"
        self.ip("link set lo up")

    def ip(self, *lines: str) -> None:
        self.run("ip", "-batch", "-", stdin="\n".join(lines) + "\n")

    def run(self, *words: str, stdin: str = "", check: bool = True) -> str:
        return self.inside(lambda: sh(*words, stdin=stdin, check=check))

    def inside(self, function: Callable[[], T]) -> T:
        """Call a function in this namespace. It must leave no thread behind."""
        results: list[T] = []
        errors: list[Exception] = []

        def enter() -> None:
            fd = os.open(self.path, os.O_RDONLY)
            try:
                assert LIBC.setns(fd, CLONE_NEWNET) == 0
                results.append(function())
            except Exception as exc:  # noqa: BLE001  # raised again by the caller's thread
                errors.append(exc)
            finally:
                os.close(fd)

        thread = threading.Thread(target=enter)
        thread.start()
        thread.join()
        if errors:
            raise errors[0]
        return results[0]

    def socket(
        self, kind: socket.SocketKind = socket.SOCK_STREAM, protocol: int = 0
    ) -> socket.socket:
        sock = self.inside(lambda: socket.socket(socket.AF_INET, kind, protocol))
        sock.settimeout(3)
        return sock

    def mac_of(self, device: str) -> str:
        """The MAC address of a device."""
        shown = msgspec.json.decode(self.run("ip", "-j", "link", "show", device))
        return str(shown[0]["address"])

    def sysctl(self, key: str, value: str = "") -> str:
        path = Path("/proc/sys") / key
        return self.inside(
            lambda: path.read_text().strip() if not value else str(path.write_text(value))
        )

    def _holds(self, thread: threading.Thread) -> bool:
        with contextlib.suppress(OSError):  # the thread has ended
            return Path(f"/proc/self/task/{thread.native_id}/ns/net").samefile(self.elsewhere)
        return False

    def delete(self) -> None:
        # A thread inherits the namespace of its creator, and trio keeps its idle threads for the
        # whole process. Later tests would start their servers and open their sockets in here.
        left = [thread.name for thread in threading.enumerate() if self._holds(thread)]
        self._file.close()
        sh("ip", "netns", "del", self.name, check=False)
        assert not left, f"threads are left in the network namespace {self.name}: {left}"


class Server:
    """A TCP and UDP server that answers with its name and the client: ``web1 10.0.0.9``."""

    def __init__(self, space: Namespace, name: str, port: int) -> None:
        self.name = name.encode()
        #: The addresses of all clients so far.
        self.clients: list[str] = []
        self._open: list[socket.socket] = []
        tcp = space.socket()
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        udp = space.socket(socket.SOCK_DGRAM)
        for sock in (tcp, udp):
            sock.bind(("0.0.0.0", port))
            sock.settimeout(None)
            self._open.append(sock)
        tcp.listen(64)
        threading.Thread(target=self._tcp, args=(tcp,), daemon=True).start()
        threading.Thread(target=self._udp, args=(udp,), daemon=True).start()

    @property
    def newest(self) -> socket.socket:
        """The server's socket of the last connection."""
        return self._open[-1]

    def _answer(self, address: str) -> bytes:
        return self.name + b" " + address.encode()

    def _tcp(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, (address, _) = sock.accept()
                self._open.append(connection)
                self.clients.append(address)
                threading.Thread(
                    target=self._serve, args=(connection, address), daemon=True
                ).start()

    def _serve(self, connection: socket.socket, address: str) -> None:
        with contextlib.suppress(OSError):
            while connection.recv(1024):
                connection.sendall(self._answer(address))

    def _udp(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                _, peer = sock.recvfrom(65536)
                if peer is None:  # shut down
                    return
                address, port = peer
                self.clients.append(address)
                sock.sendto(self._answer(address), (address, port))

    def close(self) -> None:
        for sock in self._open:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()


def connect(
    space: Namespace,
    to: tuple[str, int],
    source: tuple[str, int] | None = None,
    *,
    patience: float = 3,
) -> socket.socket:
    sock = space.socket()
    sock.settimeout(patience)
    if source:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(source)
    try:
        sock.connect(to)
    except BaseException:
        sock.close()
        raise
    return sock


def tcp(space: Namespace, address: str, port: int) -> str:
    """Connect by TCP; return the server's name and the client address that it saw."""
    with connect(space, (address, port)) as sock:
        return exchange(sock)


def udp(space: Namespace, address: str, port: int) -> str:
    with space.socket(socket.SOCK_DGRAM) as sock:
        sock.connect((address, port))
        return exchange(sock)


def exchange(sock: socket.socket) -> str:
    sock.sendall(b"x")
    return sock.recv(1024).decode()


class Container:
    """A task's namespace, connected to the bridges of its networks."""

    def __init__(self, lan: "Lan", host: "Host", task: TaskRecord) -> None:
        self.task = task
        self.host = host
        self.space = lan.namespace()
        self.ports: list[str] = []
        #: Its addresses, by bridge.
        self.places: dict[str, PortOwner] = {}
        for index, attachment in enumerate(task.attachments):
            network = lan.tables.networks[attachment.network_id]
            host.need(network)
            port = f"v{lan.pid}{next(lan.numbers)}"[:15]
            self.ports.append(port)
            host.space.ip(
                f"link add {port} type veth peer name eth{index} netns {self.space.name}",
                f"link set {port} master {bridge_name(network.id)} up",
            )
            mac = f"02:42:{bytes(map(int, attachment.address.split('.'))).hex(':')}"
            self.places[bridge_name(network.id)] = PortOwner(attachment.address, mac)
            length = network.subnet.partition("/")[2]
            self.space.ip(
                f"link set eth{index} address {mac}",
                f"addr add {attachment.address}/{length} dev eth{index}",
                f"link set eth{index} up",
            )
        first = lan.tables.networks[task.attachments[0].network_id]
        self.space.ip(f"route add default via {first.gateway}")
        self.server = Server(self.space, task.name, 80)

    def as_sandbox(self) -> dict[str, Any]:
        """The container's namespace and addresses, as its engine would report them."""
        return {"path": self.space.elsewhere, "places": self.places}

    def delete(self) -> None:
        self.server.close()
        self.space.delete()


class Host(Driven):
    """A node: its namespace, with rules like an engine's, and its forwarder."""

    def __init__(self, lan: "Lan", number: int) -> None:
        self.number = number
        self.address = f"10.88.0.{number}"
        self.space = lan.plug(self.address)
        super().__init__(self.space.path)
        self.bridges: set[str] = set()
        self.space.run(
            "iptables-restore",
            "-n",
            stdin="*filter\n:FORWARD DROP\n:DOCKER-USER -\n-A FORWARD -j DOCKER-USER\n"
            "-A DOCKER-USER -j RETURN\nCOMMIT\n",
        )
        self.space.sysctl("net/ipv4/conf/all/rp_filter", "1")
        self.start()

    def give(self, tables: ForwardingTables) -> None:
        self.order("tables", msgspec.to_builtins(replace(tables, me=self.number)))

    def identify(self, containers: list["Container"]) -> None:
        """Report the containers until the forwarder has identified all their ports."""

        def known() -> bool:
            self.order("identify", [container.as_sandbox() for container in containers])
            return bool(
                self.order("owned") == sum(len(container.ports) for container in containers)
            )

        eventually(known)

    def need(self, network: NetworkRecord) -> None:
        """Create a network's bridge as Docker does; on host 2 the forwarder does, as for Podman."""
        if network.id in self.bridges:
            return
        bridge = self.order("bridge", network)
        name, length = bridge["name"], bridge["subnet"].partition("/")[2]
        if self.number == 2:
            assert self.order("build", network)
            assert not self.order("build", network)
        else:
            self.space.ip(
                f"link add {name} mtu {bridge['mtu']} type bridge",
                f"addr add {bridge['gateway']}/{length} dev {name}",
                f"link set {name} up",
            )
            # Fix the MAC address, or it would become that of the first port.
            self.space.ip(f"link set {name} address {self.space.mac_of(name)}")
        self.space.run(
            "iptables-restore",
            "-n",
            stdin=f"*filter\n-A FORWARD -o {name} -m conntrack --ctstate RELATED,ESTABLISHED "
            f"-j ACCEPT\n-A FORWARD -i {name} ! -o {name} -j ACCEPT\nCOMMIT\n",
        )
        self.order("adopt", network)
        self.bridges.add(network.id)


class Lan:
    """A switch with some hosts and an outside client, and the cluster's records and containers."""

    def __init__(self, hosts: int = 3) -> None:
        self.pid = os.getpid()
        self.numbers = _NUMBERS
        self.spaces: list[Namespace] = []
        self.tables = ForwardingTables()
        self.containers: dict[str, Container] = {}
        self.hosts: dict[int, Host] = {}
        try:
            self.switch = self.namespace()
            self.switch.ip("link add lan type bridge", "link set lan up")
            self.client = self.plug("10.88.0.100")
            self.hosts = {n: Host(self, n) for n in range(1, hosts + 1)}
        except BaseException:
            self.delete()
            raise
        self.tables = replace(
            self.tables,
            peers={f"n{n}": self.peer(n) for n in self.hosts},
        )

    def namespace(self) -> Namespace:
        space = Namespace(f"swl{self.pid}-{next(self.numbers)}")
        self.spaces.append(space)
        return space

    def plug(self, address: str) -> Namespace:
        """Add a machine with this address to the LAN."""
        space, port = self.namespace(), f"p{next(self.numbers)}"
        self.switch.ip(
            f"link add {port} type veth peer name eth0 netns {space.name}",
            f"link set {port} master lan up",
        )
        space.ip(f"addr add {address}/24 dev eth0", "link set eth0 up")
        return space

    def network(
        self, name: str, third: int, *, internal: bool = False, encrypted: bool = False
    ) -> None:
        record = NetworkRecord(
            id=name,
            name=name,
            subnet=f"10.10.{third}.0/24",
            gateway=f"10.10.{third}.1",
            internal=internal,
            encrypted=encrypted,
        )
        self.tables.networks[name] = record

    def service(
        self,
        name: str,
        *networks: Attachment,
        ports: tuple[PublishedPort, ...] = (),
        sticky: bool = False,
        publish_address: str = "",
    ) -> None:
        self.tables.services[name] = ServiceRecord(
            id=name,
            name=name,
            attachments=networks,
            ports=ports,
            sticky=sticky,
            publish_address=publish_address,
        )

    def task(self, name: str, node: int, *attachments: Attachment, weight: int = 1) -> TaskRecord:
        """Add a serving task. Its name is its service's name and a number."""
        record = TaskRecord(
            id=name,
            service_id=name.rstrip("0123456789"),
            name=name,
            node=node,
            attachments=attachments,
            serving=True,
            weight=weight,
        )
        self.tables.tasks[name] = record
        return record

    def change(self, name: str, **fields: Any) -> None:
        self.tables.tasks[name] = replace(self.tables.tasks[name], **fields)
        self.give()

    def peer(self, number: int, reach: Reachability = Reachability.READY) -> PeerRecord:
        return PeerRecord(id=f"n{number}", number=number, addr=f"10.88.0.{number}", reach=reach)

    def give(self) -> None:
        """Send the records to all hosts, and start the missing containers."""
        for host in self.hosts.values():
            host.give(self.tables)
        for key, task in self.tables.tasks.items():
            if key not in self.containers:
                self.containers[key] = Container(self, self.hosts[task.node], task)

    def exchange_keys(self) -> None:
        """Distribute the tunnel keys of all hosts."""
        for number, host in self.hosts.items():
            keys = msgspec.convert(host.order("keys"), TunnelKeys | None)
            self.tables.peers[f"n{number}"] = replace(self.tables.peers[f"n{number}"], tunnel=keys)
        self.give()

    def serve(self, space: Namespace, name: str, port: int) -> Server:
        return Server(space, name, port)

    def settle(self) -> None:
        """Wait until every host has identified the owners of all its bridge ports."""
        for host in self.hosts.values():
            containers = [
                container for container in self.containers.values() if container.host is host
            ]
            host.identify(containers)

    def delete(self) -> None:
        for container in self.containers.values():
            container.delete()
        for host in self.hosts.values():
            host.delete()
        for space in self.spaces:
            space.delete()


def lan_of(hosts: int = 3) -> Iterator[Lan]:
    require()
    lan = Lan(hosts)
    try:
        yield lan
    finally:
        lan.delete()
