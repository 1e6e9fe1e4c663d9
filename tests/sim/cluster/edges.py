"""Replaces a daemon's threads, clock, disk, network and host calls. The rest is real code."""

import contextvars
import logging
import os
import socket
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import trio
import trio._core._run
import trio._path
import trio._timeouts
from msgspec.structs import replace
from swarmlet.agent import description, session, usage
from swarmlet.agent.core.counters import UsageCounters
from swarmlet.agent.networks import controller, peer_health
from swarmlet.agent.tasks import monitor, secrets, serving, worker
from swarmlet.consensus import disk, driver, transport
from swarmlet.features.dashboard import disk_meter
from swarmlet.features.diagnostics import node as network_probe
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.features.https.status import node as route_checks
from swarmlet.host import listeners, probe
from swarmlet.manager import membership as manager_membership
from swarmlet.model.api.host_facts import HostFacts
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.net.kernel.wireguard import WireGuard
from swarmlet.node import (
    addresses,
    agent,
    join_checks,
    lifecycle,
    manager_modules,  # noqa: F401 - or only the first run would load it
    manager_role,
    membership,
    node,
)
from swarmlet.node import transport as node_transport
from swarmlet.rpc import listener
from swarmlet.rpc.calls import JoinRaftRequest
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.core.messages import Hello
from swarmlet.runtime import (
    clock,
    disk_reserve,
    durable,
    fallback,
    folder_sizes,
    log,
    pacing,
    polling,
)
from swarmlet.security import tls

from tests.logs import entry_of
from tests.sim.cluster import image_store, supplies
from tests.sim.cluster.engine import Kernel
from tests.sim.cluster.laptop import edges as laptop
from tests.sim.cluster.load import Load
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.network import Listener, Poller
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.traffic import MeteringKernel


def here():
    """The machine whose daemon runs this code."""
    return PROCESS.get().machine


def is_daemon() -> bool:
    """Whether a daemon runs this code, and not a command or a test."""
    return PROCESS.get(None) is not None


def returning(value):
    async def answer(*_, **__):
        await trio.lowlevel.checkpoint()
        return value

    return answer


async def run_in_place(function, *arguments, **_):
    """Replace a thread: wait the disk's latency uncancellably, then call the function."""
    process = PROCESS.get()
    await trio.lowlevel.checkpoint_if_cancelled()
    world = process.machine.world
    await world.clock.block(process.machine.disk.latency * (0.5 + world.rng.random()))
    if not process.is_alive:
        await trio.lowlevel.checkpoint_if_cancelled()
        raise OSError("the daemon has ended")
    return function(*arguments)


def _sync(descriptor: int, *, names: bool) -> None:
    process = PROCESS.get(None)
    if process is None:  # a laptop never loses power
        return
    path = os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
    if process.is_alive and path.startswith(str(process.machine.disk.root)):
        process.machine.disk.sync(descriptor, names=names, is_alive=lambda: process.is_alive)


def _chown_unless_daemon(chown, *arguments) -> None:
    """A real daemon is root. A simulated one would fail if an ordinary user runs the tests."""
    if not is_daemon():
        chown(*arguments)


def _half_empty_disk(statvfs, path) -> SimpleNamespace:
    """Report 50 of 100 GiB as free, or a run would depend on the real machine's free space."""
    blocks = (100 << 30) // 4096
    return SimpleNamespace(
        f_flag=statvfs(path).f_flag,
        f_frsize=4096,
        f_blocks=blocks,
        f_bfree=blocks // 2,
        f_bavail=blocks // 2,
        f_files=blocks,
        f_favail=blocks // 2,
    )


def _in_memory(directory: Path) -> Path:
    machine = here()
    if machine.name == "n2":  # it has no room there either
        return Path(os.devnull, "full")
    return machine.memory / directory.relative_to(machine.root)


def _copy_in_memory(path: Path) -> Path:
    """Tell a file's versions by their contents, since a simulated crash writes all files anew."""
    version = zlib.crc32(path.read_bytes()) if path.exists() else ""
    return _in_memory(path.parent) / f"{path.name}@{version}"


async def _listen(port: int, **_) -> list[Listener]:
    await trio.lowlevel.checkpoint()
    return [Listener(here().world.network, PROCESS.get(), port)]


async def _accept_handshake(raw, secured, _limiter):
    with stream_errors("caller"), trio.fail_after(listener.HANDSHAKE_TIMEOUT):
        await secured(raw).do_handshake()
    return raw, raw.peer.process.machine.address


_wait_for_poll = polling._Poller.wait


async def _poll_as_caller(poller, poll) -> None:
    """Poll a condition in its caller's context, since one task polls for all machines."""
    poll.condition = partial(contextvars.copy_context().run, poll.condition)
    await _wait_for_poll(poller, poll)


def _once_for_each_identity(load):
    """Keep TLS contexts across restarts, since their handshakes are then known already."""
    contexts = {}

    def load_once(files, *protocol):
        key = (files.node.read_bytes(), files.ca.read_bytes(), files.passwords(), *protocol)
        if key not in contexts:
            contexts[key] = load(files, *protocol)
        return contexts[key]

    return load_once


def _read_counters(_counters, processes):
    """Report one processor of use for each ``computes`` container, or a test's own loads."""
    if loads := here().engine.loads:
        by_task = {name: loads.get(process.container_id) for name, process in processes.items()}
        counted = {name: load.counters() for name, load in by_task.items() if load}
        return loads.get("host", Load()).counters(), counted
    now, containers = trio.current_time(), here().engine.containers
    busy = {ident for ident, container in containers.items() if container["Image"] == "computes:1"}
    tasks = {
        name: UsageCounters(at=now, cpu=round(now * 1e9) * (process.container_id in busy))
        for name, process in processes.items()
    }
    return UsageCounters(at=now), tasks if here().world.is_automated else {}


async def _check_host(check):
    return replace(check, addresses=(here().address,))


def _log(level: int, event: log.Event, failure=None):
    process = PROCESS.get(None)
    if process is not None and process.is_alive and level != logging.DEBUG:
        process.machine.world.on_log(process.machine, entry_of(event, failure))


def _replacements(world) -> list[tuple[object, str, object]]:
    network, poll = world.network, trio._core._run.TheIOManager.get_events
    virtual_time = SimpleNamespace(monotonic=world.clock.current_time)

    def get_events(manager, timeout: float) -> list:
        """The only real socket is trio's own, which it needs to end a run."""
        return poll(manager, timeout) if world.has_ended else []

    return [
        (log, "_write", _log),
        # Threads, time and the order of tasks.
        (trio.to_thread, "run_sync", run_in_place),
        (trio._path, "run_sync", run_in_place),
        (trio.from_thread, "check_cancelled", lambda: None),
        (trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
        (trio._core._run.TheIOManager, "get_events", get_events),
        *((module, "sleep_until", world.clock.sleep_until) for module in (trio, trio._timeouts)),
        (clock, "wall_clock", lambda: here().wall_clock() if is_daemon() else world.true_time()),
        *((module, "time", virtual_time) for module in (durable, disk_meter, folder_sizes)),
        (durable, "_failures", {}),  # their times are those of this run's clock
        (polling._Poller, "wait", _poll_as_caller),
        (pacing.StepAlarm, "installed", lambda _: nullcontext()),  # no step takes any time
        (pacing.RoundGate, "wait", _pass),
        (worker.Worker.__init__, "__kwdefaults__", _with_parallel_calls(6)),
        # The disk.
        (os, "fsync", partial(_sync, names=True)),
        (os, "fdatasync", partial(_sync, names=False)),
        (os, "fchown", partial(_chown_unless_daemon, os.fchown)),
        (os, "lchown", partial(_chown_unless_daemon, os.lchown)),
        (os, "statvfs", partial(_half_empty_disk, os.statvfs)),
        (fallback, "mirror", _in_memory),
        (fallback, "_copy_of", _copy_in_memory),
        (disk_reserve.DiskReserve, "fill", lambda _: None),  # a full disk here has no size
        (disk_reserve.DiskReserve, "take_back", lambda *_: None),
        (disk, "FIRST_GROWTH", 4096),
        (disk, "FULL_GROWTH", 16_384),
        (
            driver,
            "SyncObjConsensus",
            partial(driver.SyncObjConsensus, settings=world.raft_settings),
        ),
        # The network.
        (trio, "open_tcp_listeners", _listen),
        (trio, "open_tcp_stream", lambda host, port: network.connect(PROCESS.get(), host, port)),
        (listener, "TlsStream", lambda raw, context, **more: raw.secure(context, **more)),
        (node_transport, "client_context", _once_for_each_identity(tls.client_context)),
        (node_transport, "server_context", _once_for_each_identity(tls.server_context)),
        (listener, "handshake", _accept_handshake),
        (listener, "BatchListener", lambda inner, _size: inner),
        (listener, "_set_tcp_timeouts", lambda _: None),
        (transport, "select", SimpleNamespace(poll=lambda: Poller(network), POLLIN=1)),
        *image_store.REPLACEMENTS,
        *supplies.REPLACEMENTS,
        # The host.
        (socket, "gethostname", lambda: here().hostname if is_daemon() else "laptop"),
        (addresses, "has_address", lambda host: host == here().address),
        (addresses, "source_address", lambda _: here().address),
        (addresses, "list_interfaces", returning([])),
        (WireGuard, "unsupported_reason", returning("")),
        (join_checks, "answering", lambda _: nullcontext(b"")),
        (manager_membership, "_answers_with", returning(True)),
        (addresses, "has_link", lambda _: True),
        (addresses, "_default_source", lambda: here().address),
        (addresses, "_is_interface", lambda _: False),
        *((m, "own_addresses", lambda: {here().address}) for m in (membership, node)),
        *((m, "own_subnets", lambda: ()) for m in (description, lifecycle)),
        (description, "outer_addresses", lambda _subnets: []),
        (lifecycle.MembershipOperations, "_require_host_ready", returning(None)),
        (probe, "gather_facts", returning(HostFacts())),
        (listeners, "list_listeners", tuple),
        (agent, "Forwarder", MeteringKernel if world.is_automated else Kernel),
        (agent, "ResolverSupervisor", Kernel),
        (agent, "RelaySupervisor", Kernel),
        (route_checks, "resolve", lambda _host: ()),
        (route_checks, "check_host", _check_host),
        (ProxyNode, "set_tables", lambda *_: None),
        (ProxyNode, "set_certificates", _pass),
        (peer_health, "probe_peers", returning({})),
        (controller.NetworkManager, "check", returning(NodeCheck())),
        (network_probe.NetworkChecker, "_ping", _pass),
        (monitor, "wait_process_exit", returning(False)),
        (serving, "open_ports", lambda container: here().engine.open_ports(container.id)),
        (usage.KernelCounters, "read", _read_counters),
        (secrets, "is_in_memory", lambda _: True),
        # The log format that an older version reports.
        (session, "Hello", lambda **fields: Hello(**fields | {"reads": here().reads})),
        (
            manager_role,
            "JoinRaftRequest",
            lambda **f: JoinRaftRequest(**f | {"reads": here().reads}),
        ),
    ]


async def _pass(*_, **__) -> None:
    """Return at once, without a checkpoint."""


def _with_parallel_calls(count: int) -> dict:
    """Fix the worker's number of parallel calls, which defaults by the real processors."""
    return worker.Worker.__init__.__kwdefaults__ | {"parallel": count}


@contextmanager
def simulated_edges(world) -> Iterator[None]:
    with replaced(_replacements(world)), replaced(laptop.REPLACEMENTS):
        yield
