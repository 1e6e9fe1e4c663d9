"""Gathers the facts about this machine for the host checks, without changing it.

Kernel features are tested in a temporary network namespace.
"""

import ctypes
import os
import shutil
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.host_subnets import addresses_in_vtep_range, own_subnets
from swarmlet.config import DaemonConfig
from swarmlet.engine.client import Engine
from swarmlet.engine.core import dialect
from swarmlet.engine.folders import data_folders
from swarmlet.errors import EngineError, EngineUnavailable, ForwardingFailed
from swarmlet.host import listeners
from swarmlet.host.core.checks import PROGRAMS, VOLUME_PROGRAMS, WIREGUARD
from swarmlet.model.api.host_facts import DiskFacts, EngineFacts, HostFacts, PortFacts
from swarmlet.model.diagnostics import FirewallBlock
from swarmlet.model.disks import DiskSpace
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.net.kernel import firewall
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.host import forwarding_files
from swarmlet.net.kernel.iptables import operator_refuses
from swarmlet.net.kernel.nft import LIBRARY, Nft
from swarmlet.net.plan.facts import HostNetworkFacts
from swarmlet.net.plan.planner import build_plan
from swarmlet.net.plan.relay import unlimited_ports
from swarmlet.net.plan.ruleset import replace_script
from swarmlet.net.plan.traffic import LOG_PROBE
from swarmlet.net.relay.supervisor import has_clients_address
from swarmlet.runtime import packages, systemd

#: Where root finds programs; a user's PATH may lack the latter two.
_PATH: Final = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"

#: Tries each kernel feature, and prints the name and error of each failure. Reads rules from stdin.
#: Its argument is a script for nft that needs the kernel's log.
_KERNEL_TEST: Final = r"""
try() { name=$1; shift; said=$("$@" 2>&1) || printf '%s\037%s\036' "$name" "$said"; }
! command -v nft >/dev/null || try nft nft -f -
! command -v nft >/dev/null || printf %s "$1" | try log nft -f -
try vxlan ip link add swl0 type vxlan id 1 dstport 4789
try bridge ip link add sl-0 type bridge
try wireguard ip link add swlw0 type wireguard
printf done
"""

#: Timeout in seconds for the engine's info, which takes two or three with thousands of containers.
_ENGINE_TIMEOUT: Final = 15.0

#: The API version from which an engine's info names its firewall backend.
_NAMES_FIREWALL: Final = (1, 49)

#: The test takes hundredths of a second, unless the kernel has to load modules.
_KERNEL_TEST_TIMEOUT: Final = 20.0

#: The result of adjtimex(2) for an unsynchronised clock, and a buffer larger than its struct.
_UNSYNCHRONIZED: Final = 5
_TIMEX_BYTES: Final = 512


async def gather_essential_facts(
    engine: Engine, state_dir: Path, *, data_port: int = DEFAULT_DATA_PORT
) -> HostFacts:
    """Gather only the facts that ``init`` and ``join`` need to check this machine.

    A ``data_port`` of 0 means that it is not known yet.
    """
    engine_facts = await _engine_facts(engine)
    return await trio.to_thread.run_sync(_essential_facts, engine_facts, state_dir, data_port)


async def gather_facts_offline(config: DaemonConfig) -> HostFacts:
    """Gather all facts about this machine without a daemon, using the daemon's settings."""
    return await gather_facts(Engine(config.engine_socket), Path(config.state_dir))


async def gather_facts(
    engine: Engine,
    state_dir: Path,
    *,
    control_port: int = DEFAULT_CONTROL_PORT,
    data_port: int = DEFAULT_DATA_PORT,
) -> HostFacts:
    """Gather all facts about this machine, except its membership, which the daemon adds."""
    facts = await gather_essential_facts(engine, state_dir, data_port=data_port)
    blocked, suspects = await _firewalls(control_port, data_port)
    rest = await trio.to_thread.run_sync(_add_other_facts, facts, control_port)
    return replace(rest, refusals=blocked, suspects=suspects)


async def services_past_firewall(tables: ForwardingTables) -> tuple[str, ...]:
    """The services that IPv6 clients can reach although DOCKER-USER has IPv4 blocking rules."""
    ports = unlimited_ports(tables)
    if ports and has_clients_address(ports) and await operator_refuses(CommandRunner()):
        return tuple(sorted(set(ports.values())))
    return ()


async def _engine_facts(engine: Engine) -> EngineFacts:
    """Query the engine for its facts, or record why it does not answer."""
    unit = dialect.systemd_unit(engine.socket_path)
    if not engine.socket_path.exists() and unit != "docker":
        return EngineFacts(
            error=f"cannot reach the engine: there is no {engine.socket_path}",
            advice=f"install it, then run sudo systemctl enable --now {unit}",
        )
    if not engine.socket_path.exists():
        docker = packages.install_command(["dockerd"], packages.detect_package_manager())
        return EngineFacts(
            error=f"cannot reach the Docker Engine: there is no {engine.socket_path}",
            advice=f"if Docker is not installed, run {docker}; if it is, "
            "systemctl status docker says why it does not run",
        )
    try:
        with trio.fail_after(_ENGINE_TIMEOUT):
            info = await engine.info(_NAMES_FIREWALL)
    except (EngineUnavailable, EngineError) as exc:
        return EngineFacts(error=exc.message, advice=exc.advice)
    except trio.TooSlowError:
        service = unit.removesuffix(".socket")
        return EngineFacts(
            error=f"the Docker Engine does not answer within {_ENGINE_TIMEOUT:g} s",
            advice=f"journalctl -u {service} says why; if the engine hangs, run sudo systemctl "
            f"restart {service} (its containers may restart too)",
            hangs=True,
        )
    swarm = info.get("Swarm") or {}
    engine_dialect = engine.http.dialect
    return EngineFacts(
        name=engine_dialect.name,
        oldest=engine_dialect.oldest,
        version=str(info.get("ServerVersion", "")),
        api=engine.api_version,
        swarm=str(swarm.get("LocalNodeState", "")),
        is_manager=bool(swarm.get("ControlAvailable")),
        root_dir=str(info.get("DockerRootDir", "")),
        image_dirs=(await trio.to_thread.run_sync(data_folders, info))[1:],
        firewall=str((info.get("FirewallBackend") or {}).get("Driver", "")),
    )


async def services_on_ssh_port(tables: ForwardingTables) -> tuple[str, ...]:
    """The names of the services that publish a port of this host's ssh server at all addresses."""
    names = {
        (port.protocol, port.published): service.name
        for service in tables.services.values()
        for group in service.port_groups
        if not group.publish_address
        for port in group.ports
    }
    listening = await trio.to_thread.run_sync(listeners.list_listeners) if names else ()
    ssh_ports = {(each.protocol, each.port) for each in listening if each.is_ssh}
    return tuple(sorted({name for port, name in names.items() if port in ssh_ports}))


def _essential_facts(engine: EngineFacts, state_dir: Path, data_port: int) -> HostFacts:
    missing = _missing_programs((*PROGRAMS, *WIREGUARD, *VOLUME_PROGRAMS, "lego"))
    return HostFacts(
        hostname=socket.gethostname(),
        root=os.geteuid() == 0,
        engine=engine,
        missing=missing,
        refused=_try_kernel() if "ip" not in missing else None,
        data_port=PortFacts(
            number=data_port, taken_by=_owner("udp", data_port) if data_port else ""
        ),
        disks=tuple(_disks(filter(None, (str(state_dir), engine.root_dir, *engine.image_dirs)))),
        taken_addresses=addresses_in_vtep_range(),
        subnets=own_subnets(),
        remains=_has_member(state_dir),
        unit=systemd.is_installed(),
        packager=packages.detect_package_manager(),
    )


def _add_other_facts(facts: HostFacts, control_port: int) -> HostFacts:
    cgroups, limits_memory = _cgroups()
    total, free = _memory()
    return replace(
        facts,
        kernel=os.uname().release,
        cgroups=cgroups,
        limits_memory=limits_memory,
        control_port=PortFacts(number=control_port, taken_by=_owner("tcp", control_port)),
        ip_forward=_read("/proc/sys/net/ipv4/ip_forward").strip() != "0",
        forwards_at_boot=bool(forwarding_files()),
        clock_synchronized=_clock_synchronized(),
        memory=total,
        memory_free=free,
    )


def _has_member(state_dir: Path) -> bool:
    with suppress(PermissionError):  # only root may read it
        return (state_dir / "identity").exists()
    return False


def _missing_programs(programs: Iterable[str]) -> tuple[str, ...]:
    """The programs that are not installed. The library libnftables can stand in for nft."""
    missing = [name for name in programs if shutil.which(name, path=_PATH) is None]
    if "nft" in missing:
        with suppress(OSError):
            ctypes.CDLL(LIBRARY)
            missing.remove("nft")
    return tuple(missing)


def _try_kernel() -> dict[str, str] | None:
    """Test kernel features in a new namespace. Returns the errors; None if it cannot run."""
    rules = replace_script(
        build_plan(ForwardingTables(me=1), HostNetworkFacts(underlay="eth0")).rules
    )
    try:
        process = subprocess.run(  # noqa: S603  # the script is a constant
            ["unshare", "--net", "sh", "-c", _KERNEL_TEST, "sh", LOG_PROBE],  # noqa: S607  # by PATH, as all programs
            input=rules,
            capture_output=True,
            check=False,
            env={"PATH": _PATH, "LC_ALL": "C"},
            encoding="utf-8",
            timeout=_KERNEL_TEST_TIMEOUT,
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return parse_probe_output(process.stdout)


def parse_probe_output(output: str) -> dict[str, str] | None:
    """Parse the errors by feature from the kernel test's output; None if it was cut short."""
    *failures, end = output.split("\036")
    if end != "done":
        return None
    pairs = (failure.partition("\037") for failure in failures)
    return {name: " ".join(message.split("\n", 1)[0].split()) for name, _, message in pairs}


async def _firewalls(
    control_port: int, data_port: int
) -> tuple[tuple[FirewallBlock, ...], tuple[str, ...]]:
    """The firewall rules that do or may block other nodes; empty if they cannot be read."""
    samples = firewall.required_packets(data_port=data_port, control_port=control_port, underlay="")
    try:
        return await firewall.find_firewall_blocks(Nft(CommandRunner()), samples)
    except ForwardingFailed:
        return (), ()


def _owner(protocol: str, number: int) -> str:
    """The program that uses a port, or "". VXLAN devices share their ports, and do not count."""
    sockets = listeners.listening_sockets(protocol, or_connected=protocol == "udp")
    inode = next((sock.inode for sock in sockets if sock.port == number), "")
    if not inode:
        return ""
    unknown = "" if protocol == "udp" else "another program"
    return listeners.socket_owners([inode], _process_name).get(inode, unknown)


def _process_name(process: Path) -> str:
    return f"{(process / 'comm').read_text().strip()} (process {process.name})"


def _disks(paths: Iterable[str]) -> Iterator[DiskFacts]:
    for disk in disk_space(paths):
        files = disk.free_inodes if disk.inodes else -1  # btrfs has no fixed number of inodes
        yield DiskFacts(path=disk.path, free=disk.free, files=files, read_only=disk.read_only)


def disk_space(paths: Iterable[str]) -> Iterator[DiskSpace]:
    """Yield the space of each file system that holds, or would hold, one of the paths."""
    seen = set[int]()
    for path in map(Path, paths):
        with suppress(OSError):  # a remote engine's directory may not exist here
            existing = next(ancestor for ancestor in (path, *path.parents) if ancestor.exists())
            if (device := existing.stat().st_dev) in seen:
                continue
            seen.add(device)
            stats = os.statvfs(existing)
            yield DiskSpace(
                path=str(path),
                size=(stats.f_blocks - stats.f_bfree + stats.f_bavail) * stats.f_frsize,  # as df
                free=stats.f_bavail * stats.f_frsize,
                inodes=stats.f_files,
                free_inodes=stats.f_favail,
                read_only=bool(stats.f_flag & os.ST_RDONLY),
            )


def _cgroups() -> tuple[int, bool]:
    """The version of cgroups, 0 without, and whether they limit memory."""
    root = Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        return 2, "memory" in _read(str(root / "cgroup.controllers")).split()
    return int((root / "devices").exists()), (root / "memory").exists()


def _memory() -> tuple[int, int]:
    """The total and the available memory, in bytes."""
    lines = (line.partition(":") for line in _read("/proc/meminfo").splitlines())
    sizes = {name: int(rest.split()[0]) * 1024 for name, _, rest in lines}
    return sizes.get("MemTotal", 0), sizes.get("MemAvailable", 0)


def _clock_synchronized() -> bool | None:
    """Whether the clock is synchronised, by a read-only call of adjtimex(2); None if unknown."""
    if Path("/run/systemd/container").exists():
        return None  # only the machine around a container can set the clock
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except (OSError, AttributeError):
        return None
    return None if state < 0 else state != _UNSYNCHRONIZED


def _read(path: str) -> str:
    try:
        return Path(path).read_text("utf-8")
    except (OSError, UnicodeDecodeError):
        return ""
