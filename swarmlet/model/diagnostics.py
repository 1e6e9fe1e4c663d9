"""The facts that a node reports about its networks; ``network doctor`` evaluates them."""

import enum

import msgspec

from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.model.paths import ObstacleKind
from swarmlet.runtime.clock import Instant, Nanos


class Connectivity(enum.StrEnum):
    UNTRIED = "untried"
    WELL = "well"  # packets of all sizes pass
    SMALL = "small"  # small packets pass, full ones do not
    NONE = "none"
    UNKNOWN = "unknown"  # the node has no record of the peer


class PeerCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The results of a node's probes of one peer. ``addr`` is the control address that it tried.

    ``heard`` rates the probes received from the peer meanwhile, which shows the broken direction.
    ``encrypted`` is probed only for peers that share an encrypted network. ``tunnelled``: all
    networks use the tunnels. ``obstacle`` is the reason why the two nodes have no path.
    """

    id: str
    hostname: str = ""
    addr: str = ""
    control: Connectivity = Connectivity.UNTRIED
    overlay: Connectivity = Connectivity.UNTRIED
    heard: Connectivity = Connectivity.UNTRIED
    encrypted: Connectivity = Connectivity.UNTRIED
    tunnelled: bool = False
    obstacle: str = ""
    #: The fact that ``obstacle`` describes. Nodes up to 0.4 send only the text.
    obstacle_kind: ObstacleKind | None = None


class TrafficKind(enum.StrEnum):
    VXLAN = "vxlan"
    CONTROL = "control"
    TASKS = "tasks"  # between tasks of different nodes
    NAMES = "names"  # DNS queries of a node's own tasks
    WIREGUARD = "wireguard"  # of encrypted networks, as it is on the wire
    ENCRYPTED = "encrypted"  # of encrypted networks, after decryption
    CLIENTS = "clients"  # of the HTTP proxy


class FirewallBlock(msgspec.Struct, frozen=True, kw_only=True):
    """A firewall chain of another program that blocks traffic that a node needs."""

    chain: str
    traffic: TrafficKind


class NodeCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a node's check of its own networking.

    ``differences`` lists where the kernel differs from the plan (``more`` counts unlisted ones),
    and ``repaired`` the differences that were fixed. ``failure`` is why the kernel could not be
    read or is out of date. ``problems`` lists what cannot be forwarded, ``unmade`` the networks
    that the engine refused to create. ``resolver`` and ``engine`` are errors of DNS and of the
    engine's firewall rules. ``refusals`` are blocking chains of other programs, ``suspects`` chains
    that may block peers. ``mtu`` is the largest packet between nodes, ``encrypted_mtu`` in
    encrypted networks (0 without tunnels). ``began`` and ``ended`` use the node's clock; the caller
    sets ``offset`` to how far that clock is ahead of its own. ``unsaved`` is why the latest records
    are not on disk.
    """

    began: Instant = Instant(0)
    ended: Instant = Instant(0)
    offset: Nanos = Nanos(0)
    differences: tuple[str, ...] = ()
    more: int = 0
    repaired: tuple[str, ...] = ()
    failure: str = ""
    unmade: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    resolver: str = ""
    refusals: tuple[FirewallBlock, ...] = ()
    suspects: tuple[str, ...] = ()
    engine: str = ""
    unsaved: str = ""
    mtu: int = 0
    encrypted_mtu: int = 0
    data_port: int = DEFAULT_DATA_PORT
    control_port: int = DEFAULT_CONTROL_PORT
    peers: tuple[PeerCheck, ...] = ()


def clock_offset(sent: Instant, started_at: Instant, ended: Instant, received: Instant) -> Nanos:
    """How far a peer's clock is ahead, by NTP's formula, which cancels the network delay."""
    return Nanos(((started_at - sent) + (ended - received)) // 2)
