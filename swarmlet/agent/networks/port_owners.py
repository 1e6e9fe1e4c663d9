"""Finds the container behind each port of this node's bridges.

The container itself is not trusted, because it could claim another container's address. The engine
reports its addresses and process, and the kernel reports which namespace a port leads to.
"""

import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from typing import Final, NoReturn

import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.core import networks
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import is_address
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.kernel.port_owners import Sandbox, unowned_ports
from swarmlet.net.plan.constants import bridge_name
from swarmlet.net.plan.facts import PortMapping, PortOwner
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Rng
from swarmlet.runtime.wakeup import Wakeup

PARALLEL_INSPECTIONS: Final = 8

_ANY_ADDRESS: Final = "0.0.0.0"  # noqa: S104 - compared, not listened on

#: The least seconds between searches for a port's owner. A port exists before its container runs,
#: and the start causes an event, so searching meanwhile would only slow the engine down.
SEARCH_INTERVAL: Final = 1.0

_MAC: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")


class PortOwnerResolver:
    """Identifies the container behind each bridge port, and passes the result to the forwarder."""

    def __init__(self, engine: Engine, forwarder: Forwarder, *, rng: Rng) -> None:
        self._engine = engine
        self._forwarder = forwarder
        self._rng = rng
        self._calls = trio.CapacityLimiter(PARALLEL_INSPECTIONS)
        self._started: set[str] = set()  # containers that started since the last round
        #: Bridge names by the engine's network ID; "" for networks that are not the cluster's.
        self._bridges: dict[str, str] = {}
        self._wake = Wakeup()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_starts)
            nursery.start_soon(self._watch_ports)
            await self._identify_all()

    async def _watch_starts(self) -> NoReturn:
        """Follow the engine's start events, which arrive before the forwarder sees a new port."""
        retry = Backoff(rng=self._rng)
        while True:
            try:
                async with self._engine.events(actions=("start",)) as events:
                    retry.reset()
                    async for event in events:
                        if self._forwarder.may_get_ports:
                            self._started.add(event.container_id)
                            self._wake.set()
            except SwarmletError:
                await retry.wait()

    async def _watch_ports(self) -> NoReturn:
        while True:
            await self._forwarder.wait_ports_changed()
            self._wake.set()

    async def _identify_all(self) -> NoReturn:
        """Identify unknown ports, with retries: a port may exist before its process does."""
        retry = Backoff(rng=self._rng)
        attempted = frozenset[int]()
        search_at = -math.inf
        while True:
            self._wake.clear()
            unknown = self._unidentified_ports()
            if unknown - attempted:
                retry.reset()
                search_at = -math.inf
            attempted = unknown
            started = self._started
            self._started = set()
            search = bool(unknown) and trio.current_time() >= search_at
            try:
                if search or started:
                    await self._identify(started, search=search)
                if search:
                    search_at = trio.current_time() + SEARCH_INTERVAL + retry.delay()
            except SwarmletError as exc:
                log.info("bridge-ports-not-identified", reason=exc.message)
                search_at = trio.current_time() + retry.delay()
            with trio.move_on_at(search_at if self._unidentified_ports() else math.inf):
                await self._wake.wait()

    def _unidentified_ports(self) -> frozenset[int]:
        return frozenset(port.number for port in unowned_ports(self._forwarder.ports).values())

    async def _identify(self, started: set[str], *, search: bool) -> None:
        """Match the ``started`` containers to bridge ports; with ``search``, all unmatched ones."""
        containers = started | await self._unidentified_containers() if search else started
        with ExitStack() as files:
            namespaces: list[Sandbox] = []
            async with trio.open_nursery() as nursery:
                for container in containers:
                    nursery.start_soon(self._open_namespace, container, files, namespaces)
            if namespaces:
                await self._forwarder.set_port_owners(namespaces)

    async def _bridges_of(self, *containers: JsonObject) -> Mapping[str, str]:
        """Bridge names by network ID. Queries the engine only if a container has a new network."""
        used = {n: "" for container in containers for n in networks.container_endpoints(container)}
        if not used.keys() <= self._bridges.keys():
            copies = await self._engine.list_local_networks()
            self._bridges = used | {
                str(n["Id"]): bridge_name(n["Labels"][NETWORK_LABEL]) for n in copies
            }
        return self._bridges

    async def _unidentified_containers(self) -> set[str]:
        """The IDs of the containers with an address that is not yet matched to a bridge port."""
        if not self._unidentified_ports():
            return set()
        containers = await self._engine.containers()
        copies = await self._bridges_of(*containers)
        ports = self._forwarder.ports.values()
        identified = {(port.bridge, port.owner.address) for port in ports if port.owner}
        return {
            str(container["Id"])
            for container in containers
            if any(
                (b, owner.address) not in identified
                for b, owner in _port_owners(container, copies).items()
            )
        }

    async def _open_namespace(
        self, container: str, files: ExitStack, namespaces: list[Sandbox]
    ) -> None:
        """Add a container's network namespace to ``namespaces``, unless its PID has changed."""
        async with self._calls:
            with suppress(SwarmletError):  # retried later
                details = await self._engine.inspect(container)
                copies = await self._bridges_of(details)
                process = networks.container_pid(details)
                if not _port_owners(details, copies):
                    return
                namespace = _open_network_namespace(process)
                if namespace is None:
                    return
                files.callback(os.close, namespace)
                # The PID may have been reused meanwhile.
                rechecked = await self._engine.inspect(container)
                if networks.container_pid(rechecked) == process:
                    forwarded = (await self._engine.dialect()).forwards_ports
                    mappings = () if forwarded else tuple(_port_mappings(rechecked))
                    namespaces.append(Sandbox(namespace, _port_owners(rechecked, copies, mappings)))


def _open_network_namespace(process: int) -> int | None:
    try:
        return os.open(f"/proc/{process}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None  # it has ended


def _port_mappings(details: JsonObject) -> Iterator[PortMapping]:
    """The ports that a container publishes at IPv4 addresses."""
    for target, bindings in (details["NetworkSettings"].get("Ports") or {}).items():
        port, _, protocol = target.partition("/")
        for binding in bindings or ():
            address = binding.get("HostIp") or _ANY_ADDRESS
            if protocol in {"tcp", "udp", "sctp"} and is_address(address):
                host_address = "" if address == _ANY_ADDRESS else address
                yield PortMapping(protocol, host_address, int(binding["HostPort"]), int(port))


def _port_owners(
    container: JsonObject, copies: Mapping[str, str], mappings: tuple[PortMapping, ...] = ()
) -> dict[str, PortOwner]:
    """A container's IP and MAC address on each of the cluster's bridges, by bridge name."""
    return {
        copies[network]: PortOwner(address, mac, mappings)
        for network, (address, mac) in networks.container_endpoints(container).items()
        if copies.get(network) and is_address(address) and _MAC.fullmatch(mac)
    }
