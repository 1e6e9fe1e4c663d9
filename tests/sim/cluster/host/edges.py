"""Lets a daemon's checks, pings, ports and measurements of disks see its machine's host."""

import errno
from pathlib import Path
from types import SimpleNamespace

import trio
from msgspec.structs import replace
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.features.dashboard import disk_meter
from swarmlet.features.diagnostics import node as network_probe
from swarmlet.host import probe
from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.net.forwarder import ForwardingLogger
from swarmlet.net.kernel.ping import PingResults
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.planner import build_plan
from swarmlet.node import addresses, agent, membership

from tests.sim.cluster.edges import here, returning
from tests.sim.cluster.engine import Kernel
from tests.sim.cluster.host import task_files
from tests.sim.cluster.laptop.connection import os_error
from tests.sim.cluster.local_socket import socket_pair
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.network import Listener

#: The daemon's real checks of its network, which ``simulated_edges`` has replaced by empty ones.
_REAL_CHECKS = [
    (NetworkManager, "check", NetworkManager.check),
    (network_probe.NetworkChecker, "_ping", network_probe.NetworkChecker._ping),
]


class _CheckedKernel:
    """Adds to a fake forwarder the real plan, tunnels, and the faults of the host."""

    seal_problem = ""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.logger = ForwardingLogger()
        self._host = here().host
        self._facts = HostNetworkFacts()

    @property
    def failure(self) -> str:
        return self._host.kernel_error

    async def desired_plan(self):
        return build_plan(self.tables or ForwardingTables(), self._facts)

    async def find_drift(self) -> list[str]:
        return list(self._host.drift)

    async def repair(self) -> None:
        self._host.drift.clear()

    def set_tunnel(self, tunnel, _private, reason: str = "") -> None:
        self._facts = replace(self._facts, tunnel=tunnel, no_tunnel=reason)

    def tunnel_problem(self) -> str:
        return self._facts.no_tunnel

    tunnel_unsupported_reason = tunnel_problem
    encryption_unsupported_reason = returning("")
    handshakes = returning(({}, {}))


class _Resolver(Kernel):
    async def problem(self) -> str:
        return here().host.dns_error

    async def restart(self) -> None:
        here().host.dns_error = ""


async def _ping_peers(targets, *, device: str, **_) -> PingResults:
    """A kernel answers pings while its machine runs, also without a daemon."""
    await trio.sleep(0.01)
    source = here()
    answering = {
        machine.address
        for machine in source.world.machines.values()
        if source.world.network.connects(source, machine)
        if device not in source.host.blocked_devices | machine.host.blocked_devices
    }
    peers = source.membership.agent.networking.tables.peers.values()
    numbers = [peer.number for peer in peers if peer.addr in answering]
    reached = {node_address(number, kind) for number in numbers for kind in NodeAddressKind}
    results = {a: Connectivity.WELL if a in reached else Connectivity.NONE for a in targets}
    return PingResults(results, results)


class _Port(Listener):
    """A listener that is its own socket, through which the daemon closes an optional port."""

    @property
    def socket(self) -> "_Port":
        return self

    def fileno(self) -> int:
        return 0 if self._network.listeners.get(self._address) is self else -1

    def close(self) -> None:
        if self.fileno() >= 0:
            del self._network.listeners[self._address]


async def _listen(port: int, **_) -> list[Listener]:
    await trio.lowlevel.checkpoint()
    if port in here().host.taken_ports:
        raise os_error(errno.EADDRINUSE)
    return [_Port(here().world.network, PROCESS.get(), port)]


async def _connect_to_own_api():
    client_end, server_end = socket_pair()
    PROCESS.get().serve(server_end)
    return client_end


class _DiskSurvey(disk_meter._DiskSurvey):
    """Takes the machine's folder for its only file system, or it would read the real ones."""

    def include_disk_of(self, _path: Path) -> str:
        return super().include_disk_of(here().root)


def _mountinfo() -> bytes:
    return f"1 0 8:1 / {here().root.resolve()} rw - ext4 /dev/sda1 rw\n".encode()


async def _gather_facts(*_, **__):
    return here().host.facts


async def _list_interfaces(*_, **__):
    return here().host.interfaces


def replacements() -> list[tuple[object, str, object]]:
    """To be applied inside of ``simulated_edges``."""

    class Forwarder(_CheckedKernel, agent.Forwarder):
        pass

    return [
        *_REAL_CHECKS,
        *task_files.REPLACEMENTS,
        (agent, "Forwarder", Forwarder),
        (agent, "ResolverSupervisor", _Resolver),
        (network_probe, "ping_peers", _ping_peers),
        (trio, "open_tcp_listeners", _listen),
        (membership, "unix_connector", lambda _: _connect_to_own_api),
        (addresses, "list_interfaces", _list_interfaces),
        (addresses, "own_addresses", lambda: {here().address}),
        (probe, "gather_facts", _gather_facts),
        (probe, "services_past_firewall", returning(())),
        (probe, "disk_space", lambda _: [here().host.disk_space]),
        (disk_meter, "MOUNTINFO", SimpleNamespace(read_bytes=_mountinfo)),
        (disk_meter, "_DiskSurvey", _DiskSurvey),
        (disk_meter, "run_paced", lambda function: function()),
    ]
