"""The names and paths of a playground's parts, and the choice of its subnet.

Nothing here is stored. A name alone is enough to find every namespace, link, cgroup and folder
of a playground again, which is why one whose state file is lost can still be taken down.
"""

import hashlib
import re
from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from string import ascii_lowercase
from typing import Final, Literal

import msgspec

from swarmlet.errors import FailedPrecondition, InvalidInput

HostRole = Literal["manager", "worker", "none"]

DEFAULT_NAME: Final = "playground"

#: Longest path that ``bind`` takes for a unix socket is 107 bytes; containerd's own sockets lie
#: 33 bytes below a host's run folder. 20 for a name leaves room for both.
NAME_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,19}")

#: More hosts than this on one machine are most likely a typing error.
MAX_HOSTS: Final = 64

CGROUP_ROOT: Final = "swarmlet-playground"


class PlaygroundRoots(msgspec.Struct, frozen=True):
    run: Path = Path("/run/swarmlet-playground")  # sockets and pid files: short paths, gone at boot
    state: Path = Path("/var/lib/swarmlet-playground")  # state files: they survive a reboot
    data: Path = Path("/var/lib/swarmlet-playground")  # engines' and daemons' data: large


class HostLayout(msgspec.Struct, frozen=True):
    name: str
    netns: str
    cable: str
    cgroup: str
    run_dir: Path
    data_dir: Path

    @property
    def socket(self) -> Path:
        return self.run_dir / "swarmlet.sock"

    @property
    def engine_socket(self) -> Path:
        return self.run_dir / "docker.sock"

    @property
    def state_dir(self) -> Path:
        return self.data_dir / "swarmlet"

    @property
    def log(self) -> Path:
        """Output of swarmletd."""
        return self.data_dir / "swarmletd.log"

    @property
    def engine_log(self) -> Path:
        """Output of dockerd."""
        return self.data_dir / "dockerd.log"

    @property
    def daemon_pidfile(self) -> Path:
        return self.run_dir / "swarmletd.pid"

    @property
    def engine_pidfile(self) -> Path:
        return self.run_dir / "dockerd.pid"

    @property
    def processes_cgroup(self) -> str:
        """The cgroup for the host's processes outside containers, such as engine and daemon."""
        return f"{self.cgroup}/system"

    @property
    def containers_cgroup(self) -> str:
        return f"{self.cgroup}/containers"


class PlaygroundLayout(msgspec.Struct, frozen=True):
    name: str
    roots: PlaygroundRoots = PlaygroundRoots()

    @property
    def tag(self) -> str:
        """A six-character hash of the playground's name, short enough for interface names."""
        return hashlib.sha256(self.name.encode()).hexdigest()[:6]

    @property
    def bridge(self) -> str:
        return f"sl{self.tag}-br"

    @property
    def link_prefix(self) -> str:
        """Start of the name of every link of this playground in the root namespace."""
        return f"sl{self.tag}-"

    @property
    def filter_table(self) -> str:
        """The name of the nftables bridge table whose rules simulate a network partition."""
        return f"swarmlet_playground_{self.tag}"

    @property
    def netns_pattern(self) -> re.Pattern[str]:
        """Matches this playground's namespaces and no other's."""
        return re.compile(rf"sl-{re.escape(self.name)}-([mwr]\d+|[a-z])")

    @property
    def cgroup(self) -> str:
        """Parent of the hosts' cgroups, relative to the root of a hierarchy."""
        return f"{CGROUP_ROOT}/{self.name}"

    @property
    def run_dir(self) -> Path:
        """The folder of the playground's sockets and pid files."""
        return self.roots.run / self.name

    @property
    def data_dir(self) -> Path:
        """The folder of the hosts' images, containers, volumes, logs and daemon state."""
        return self.roots.data / self.name

    @property
    def state_file(self) -> Path:
        """The file that records the playground; it is written before anything is created."""
        return self.roots.state / f"{self.name}.json"

    @property
    def resolv_conf(self) -> Path:
        """The file that the hosts see as /etc/resolv.conf."""
        return self.run_dir / "resolv.conf"

    @property
    def ssh_dir(self) -> Path:
        """The folder of the keys, the configuration and ``bin/ssh`` for hosts with sshd."""
        return self.data_dir / "ssh"

    def bridge_of(self, subnet: int) -> str:
        return f"{self.bridge}{subnet or ''}"

    def router_netns(self, number: int) -> str:
        """Return the namespace of the main router (0), or of a subnet's NAT router."""
        return f"sl-{self.name}-r{number}"

    def host(self, host: str) -> HostLayout:
        return HostLayout(
            name=host,
            netns=f"sl-{self.name}-{host}",
            cable=f"{self.link_prefix}{host}",
            cgroup=f"{self.cgroup}/{host}",
            run_dir=self.run_dir / host,
            data_dir=self.data_dir / host,
        )


def mac_address(link: str) -> str:
    """Derive a stable, locally administered MAC address from an interface's name.

    Otherwise a host would get a random address at each boot, and the bridge that of its lowest
    port. Neighbours would send to the old address until their ARP entries expire.
    """
    return "02:" + hashlib.sha256(link.encode()).digest()[:5].hex(":")


def check_name(name: str) -> str:
    """Return a playground's name if it is valid. Raises InvalidInput."""
    if NAME_PATTERN.fullmatch(name):
        return name
    raise InvalidInput(
        f"{name!r} is not a valid name for a playground",
        advice="use 1 to 20 characters: a-z, 0-9 and -, but not - at the start",
    )


def host_names(managers: int, workers: int) -> list[tuple[str, HostRole]]:
    """Return the names and roles of a playground's hosts: m1, m2, ... and w1, w2, ..."""
    if managers < 1 or workers < 0 or managers + workers > MAX_HOSTS:
        raise InvalidInput(
            f"a playground cannot have {managers} managers and {workers} workers",
            advice=f"use at least 1 manager, and at most {MAX_HOSTS} hosts in total",
        )
    hosts: list[tuple[str, HostRole]] = [(f"m{i}", "manager") for i in range(1, managers + 1)]
    return [*hosts, *[(f"w{i}", "worker") for i in range(1, workers + 1)]]


def empty_host_names(count: int) -> list[tuple[str, HostRole]]:
    """Return the names of hosts that have no role yet: a, b, c, ..."""
    if not 1 <= count <= len(ascii_lowercase):
        raise InvalidInput(
            f"a playground cannot have {count} hosts with sshd",
            advice=f"use 1 to {len(ascii_lowercase)} hosts",
        )
    return [(name, "none") for name in ascii_lowercase[:count]]


# --- subnet -------------------------------------------------------------------------------------
# Choose a /24 that nothing on the machine uses yet.

#: Outside the pools that Docker (172.17/12, 192.168/16) and Swarm (10.0/8 from below) hand out
#: first, so that a host's own networks do not collide with the network between hosts.
POOLS: Final = (IPv4Network("10.99.0.0/16"), IPv4Network("10.199.0.0/16"))

#: Last octet of the bridge's own address: how the machine itself reaches the hosts.
GATEWAY_OCTET: Final = 254


def choose_subnet(used_subnets: Iterable[IPv4Network]) -> IPv4Network:
    """Return the first candidate subnet that overlaps none of the used ones.

    A default route, or one as wide as a whole private range (a VPN's), is ignored: the playground's
    route is more specific and wins.
    """
    narrow = [net for net in used_subnets if net.prefixlen > 8]
    for net in (net for pool in POOLS for net in pool.subnets(new_prefix=24)):
        if not any(net.overlaps(other) for other in narrow):
            return net
    raise FailedPrecondition(
        f"no free network is left in {' or '.join(map(str, POOLS))}",
        advice="remove a playground that you do not need: swarmlet playground down --name NAME",
    )


def gateway(network: IPv4Network) -> IPv4Address:
    """Return the address of the machine's bridge in a playground's subnet."""
    return network[GATEWAY_OCTET]


def host_address(network: IPv4Network, index: int) -> IPv4Address:
    """Return the address of the host with this index, counted from 0."""
    return network[index + 1]


def replacement_address(
    network: IPv4Network, used_addresses: Collection[str], requested: str = ""
) -> str:
    """Return a new address for a host: the requested one if it is free, or the first free one."""
    free = [str(address) for address in network.hosts() if address != gateway(network)]
    free = [address for address in free if address not in used_addresses]
    if requested and requested not in free:
        raise InvalidInput(
            f"no host can have the address {requested}",
            advice=f"choose an unused address of {network}, for example {free[0]}",
        )
    return requested or free[0]
