"""Forwarders in processes of their own, driven by lines of JSON (:mod:`tests.netns.driven`)."""

import ctypes
import math
import random
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import trio
from swarmlet.agent.core.key_rotation import RotationSchedule
from swarmlet.agent.networks import tunnel_keys
from swarmlet.agent.networks.diagnostics import check_networking, firewall_faults
from swarmlet.agent.networks.peer_health import avoid_stalled
from swarmlet.agent.networks.stall_watch import StallWatch
from swarmlet.agent.networks.tunnel_keys import TunnelKeyManager
from swarmlet.features.https.proxy.controller import ProxyController
from swarmlet.features.https.proxy.haproxy import this_host
from swarmlet.model.forwarding import ForwardingTables, NetworkRecord
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.kernel import nft
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.plan.facts import PortOwner
from swarmlet.obs import log_format
from swarmlet.runtime.clock import SECOND, Nanos, Seconds, wall_clock

from tests.forking import join_namespace

#: Timeout in seconds for applying records, retries included.
PATIENCE = 15.0
#: A rotation step is always due, but a new key is not used before the peers have it.
FAST_ROTATION = RotationSchedule(
    period=Nanos(0), least=Nanos(0), most=Nanos(1800 * SECOND), keep=Nanos(0)
)

# linux/sched.h, linux/mount.h
CLONE_NEWNS = 0x20000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000


async def answer_keys(forwarder: Forwarder, keys: TunnelKeyManager, order: dict[str, Any]) -> Any:
    match order:
        case {"problems": _}:
            return (await forwarder.desired_plan()).problems
        case {"keys": _}:
            return keys.public
        case {"step": _}:
            await keys.rotate_if_due()
            await forwarder.wait_applied()
            return keys.public
        case _:
            return await answer(forwarder, order)


async def identify(forwarder: Forwarder, containers: list[dict[str, Any]]) -> None:
    """Report containers to the forwarder, each with a namespace path and addresses by bridge."""
    with ExitStack() as files:
        sandboxes = [
            Sandbox(
                files.enter_context(Path(container["path"]).open()).fileno(),  # noqa: ASYNC230
                msgspec.convert(container["places"], dict[str, PortOwner]),
            )
            for container in containers
        ]
        await forwarder.set_port_owners(sandboxes)


async def next_held(forwarder):
    held = []
    with trio.fail_after(PATIENCE), trio.CancelScope() as scope:
        await forwarder.watch_held_packets(
            lambda *packet: (held.append(packet), scope.cancel()), lambda: None
        )
    return held[0]


async def answer(forwarder: Forwarder, order: dict[str, Any]) -> Any:  # a table of orders
    match order:
        case {"tables": records}:
            forwarder.set_tables(msgspec.convert(records, ForwardingTables))
            with trio.fail_after(PATIENCE):
                await forwarder.wait_applied()
        case {"bridge": record}:
            return forwarder.bridge(msgspec.convert(record, NetworkRecord))
        case {"adopt": record}:
            await forwarder.configure_bridge(msgspec.convert(record, NetworkRecord))
        case {"build": record}:
            return await forwarder.ensure_bridge(msgspec.convert(record, NetworkRecord))
        case {"discard": network_id}:
            await forwarder.remove_bridge(network_id)
        case {"differences": _}:
            return await forwarder.find_drift()
        case {"doctor": _}:
            return (await check_networking(forwarder, forwarder.plan.tables, resolver="")).problems
        case {"firewalls": _}:
            return await forwarder.firewall_blocks()
        case {"closed": _}:
            faults = await firewall_faults(forwarder, forwarder.plan.tables)
            return {fault: reason for fault, reason in faults.items() if reason}
        case {"refusals": service_id}:
            return sum(refusal.count for refusal in await forwarder.refusals(service_id))
        case {"avoided": _}:
            await forwarder.wait_applied()
            return sorted(forwarder.plan.tables.avoided)
        case {"repair": _}:
            await forwarder.repair()
        case {"identify": containers}:
            await identify(forwarder, containers)
        case {"owned": _}:
            return len(forwarder.plan.rules["bridge"].sets["owned"].items)
        case {"connections": addresses}:
            counts = await forwarder.connections(addresses)
            return {address: (count.open, count.busy) for address, count in counts.items()}
        case {"half_closed": address}:
            return (await forwarder.connections([address]))[address].half_closed
        case {"forget_closed": addresses}:
            await forwarder.forget_closed_connections(addresses)
        case {"counters": _}:
            return await forwarder.counters()
        case {"held": _}:
            return await next_held(forwarder)
        case {"statistics": _}:
            return {"failures": forwarder.logger.failures}
        case {"pause": _}:
            await forwarder._lock.acquire()
        case {"resume": _}:
            forwarder._lock.release()
        case {"clear": _}:
            await forwarder.clear()
        case _:
            raise ValueError(order)
    return None


async def avoid_stalls(forwarder: Forwarder, directory: Path) -> None:
    """Watch for stalls and serve the routes as a daemon does. The records must not change."""
    tables = forwarder.plan.tables

    async def applied_records():
        await forwarder.wait_applied()
        return forwarder.plan.parts.topology, forwarder.plan.tables

    def on_change(stalled: frozenset[int]) -> None:
        forwarder.set_tables(avoid_stalled(tables, stalled))
        proxy.mark_changed()

    proxy = ProxyController(directory, applied_records, this_host(), id, lambda *_line: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(proxy.run)
        await StallWatch(forwarder, on_change, rng=random.Random()).run()


async def serve(directory: Path, options: list[str]) -> None:
    log_format.configure(form="console", level="info")
    if "--without-library" in options:
        nft.LIBRARY = "libnftables-is-not-here.so"
    # On a busy machine a test may outlast the minute after which keys would rotate by themselves.
    tunnel_keys.IDLE_POLL = Seconds(math.inf)
    forwarder = Forwarder(directory)
    keys = TunnelKeyManager(
        directory, forwarder, lambda: None, clock=wall_clock, pace=FAST_ROTATION
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(forwarder.run)
        await nursery.start(keys.run)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            try:
                order = msgspec.json.decode(line)
                if "avoid_stalls" in order:
                    result = {"result": nursery.start_soon(avoid_stalls, forwarder, directory)}
                else:
                    result = {"result": await answer_keys(forwarder, keys, order)}
            except Exception as exc:  # noqa: BLE001  # the test shall see it
                result = {"error": repr(exc)}
            sys.stdout.write(msgspec.json.encode(result).decode() + "\n")
            sys.stdout.flush()
        nursery.cancel_scope.cancel()


def main(namespace: str, directory: str, *options: str) -> None:
    """Serve in a network namespace, with a private /run/wireguard: all hosts use the same names."""
    libc, sockets = ctypes.CDLL(None), Path(directory, "wireguard")
    for path in (sockets, Path("/run/wireguard")):
        path.mkdir(exist_ok=True)
    join_namespace(namespace)
    assert libc.unshare(CLONE_NEWNS) == 0
    assert libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None) == 0
    assert libc.mount(bytes(sockets), b"/run/wireguard", None, ctypes.c_ulong(MS_BIND), None) == 0
    trio.run(serve, Path(directory), list(options))
