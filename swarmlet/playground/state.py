"""The state of a playground: its state file, and the current status of each host."""

from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from swarmlet.errors import Damaged, NotFound
from swarmlet.playground import cgroups, machine, topology
from swarmlet.playground.layout import DEFAULT_NAME, HostLayout, HostRole, PlaygroundLayout
from swarmlet.playground.topology import Subnet
from swarmlet.runtime import durable

FORMAT: Final = 1


class HostRecord(msgspec.Struct, frozen=True):
    name: str
    role: HostRole
    address: str


class PlaygroundRecord(msgspec.Struct, frozen=True):
    """The stored configuration of a playground. Its running state is read from the machine."""

    name: str
    network: str
    gateway: str
    hosts: tuple[HostRecord, ...]
    data_root: str
    #: The command that is the daemon, without its options; None: hosts with an engine only.
    daemon: tuple[str, ...] | None = None
    engine: str = "dockerd"
    #: Hosts with another engine.
    engines: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    engine_args: tuple[str, ...] = ()
    phase: Literal["making", "ready"] = "making"
    format: int = FORMAT
    #: The subnets beside ``network``.
    subnets: tuple[Subnet, ...] = ()
    ipv6: bool = False
    #: The hosts run systemd and sshd, and swarmlet only once it is installed there.
    ssh: bool = False

    @property
    def networks(self) -> list[str]:
        """The network of each subnet, by its number."""
        return [self.network, *[subnet.network for subnet in self.subnets]]

    @property
    def routed(self) -> bool:
        """Whether the hosts' gateway is a router of the playground, and not the machine."""
        return bool(self.subnets) or self.ipv6

    @property
    def router_addresses(self) -> list[str]:
        inner = [topology.router_address(network) for network in self.networks if self.routed]
        return [*inner, *[subnet.nat_address for subnet in self.subnets if subnet.nat_address]]

    def subnet_of(self, host: str) -> Subnet:
        first = Subnet(0, self.network, (host,))
        return next((subnet for subnet in self.subnets if host in subnet.hosts), first)

    def gateway_of(self, host: str) -> str:
        network = self.subnet_of(host).network
        return topology.router_address(network) if self.routed else self.gateway

    def advertised(self, host: HostRecord) -> str | None:
        """The ``--advertise-addr`` of a host's daemon; None behind NAT."""
        return None if self.subnet_of(host.name).nat_address else host.address

    def engine_of(self, host: str) -> str:
        """The ``dockerd`` program that a host runs."""
        return self.engines.get(host, self.engine)


def save_record(layout: PlaygroundLayout, record: PlaygroundRecord) -> None:
    """Write a playground's state file atomically."""
    layout.state_file.parent.mkdir(parents=True, exist_ok=True)
    text = msgspec.json.format(msgspec.json.encode(record), indent=1) + b"\n"
    durable.replace_file(layout.state_file, text, mode=0o644)


def load_record(layout: PlaygroundLayout) -> PlaygroundRecord:
    """Read the state file; NotFound when there is no such playground."""
    try:
        raw = layout.state_file.read_bytes()
    except FileNotFoundError:
        raise NotFound(
            f"there is no playground named {layout.name}",
            advice="create it: swarmlet playground up"
            + ("" if layout.name == DEFAULT_NAME else f" --name {layout.name}"),
        ) from None
    try:
        record = msgspec.json.decode(raw, type=PlaygroundRecord)
    except msgspec.DecodeError as exc:
        raise _unreadable(layout, str(exc)) from exc
    if record.format != FORMAT:
        raise _unreadable(layout, f"format {record.format}, this swarmlet knows {FORMAT}")
    return record


def find_record(layout: PlaygroundLayout) -> PlaygroundRecord | None:
    """Read a playground's state file; None if it is missing or damaged."""
    try:
        return load_record(layout)
    except (NotFound, Damaged):
        return None


def _unreadable(layout: PlaygroundLayout, reason: str) -> Damaged:
    return Damaged(
        f"the state file {layout.state_file} cannot be read: {reason}",
        advice=f"remove the playground and create it again: "
        f"swarmlet playground down --name {layout.name}",
    )


# The status is read from the machine each time, never stored.

HostState = Literal["running", "daemon stopped", "engine stopped", "off"]


class HostStatus(msgspec.Struct, frozen=True):
    """The current status of a host; the fields of ``status --format json``."""

    name: str
    role: HostRole
    state: HostState
    address: str
    cable: Literal["up", "cut"]
    socket: Path
    engine_socket: Path
    netns: str
    daemon_pid: int | None
    engine_pid: int | None
    state_dir: Path
    log: Path
    engine_log: Path
    ipv6_address: str | None = None
    #: The address that other subnets see, if a router masquerades the host.
    nat_address: str | None = None


def read_host_status(
    playground: PlaygroundRecord, record: HostRecord, paths: HostLayout
) -> HostStatus:
    alive = cgroups.list_pids(paths.processes_cgroup)
    engine = machine.pid_in(paths.engine_pidfile, alive)
    daemon = machine.pid_in(paths.daemon_pidfile, alive)
    state = state_of(engine, daemon, expects_daemon=playground.daemon is not None)
    if playground.ssh:
        engine = find_process(paths, "/dockerd")
        daemon = find_process(paths, "/swarmlet\0daemon")
        state = "running" if engine else "engine stopped" if alive else "off"
    return HostStatus(
        name=record.name,
        role=record.role,
        state=state,
        address=record.address,
        cable="up" if machine.link_is_up(paths.cable) else "cut",
        socket=paths.socket,
        engine_socket=paths.engine_socket,
        netns=paths.netns,
        daemon_pid=daemon,
        engine_pid=engine,
        state_dir=paths.state_dir,
        log=paths.log,
        engine_log=paths.engine_log,
        ipv6_address=topology.ipv6_address(record.address) if playground.ipv6 else None,
        nat_address=playground.subnet_of(record.name).nat_address,
    )


def find_process(paths: HostLayout, ending: str) -> int | None:
    """Return a host's first process that has an argument with this ending, or None."""
    for pid in sorted(cgroups.list_pids(paths.processes_cgroup)):
        with suppress(OSError):
            if f"{ending}\0".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
    return None


def state_of(engine: int | None, daemon: int | None, *, expects_daemon: bool) -> HostState:
    if engine is None and daemon is None:
        return "off"
    if engine is None:
        return "engine stopped"
    return "daemon stopped" if daemon is None and expects_daemon else "running"
