"""The facts that a node reports about its networks; ``network doctor`` evaluates them."""

import enum

import msgspec

from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.runtime.clock import Instant, Nanos


class Connectivity(enum.StrEnum):
    """How one node reaches another in one way."""

    UNTRIED = "untried"
    WELL = "well"
    SMALL = "small"  # small packets pass, full ones do not
    NONE = "none"
    UNKNOWN = "unknown"  # the node has not been told of the other


class PeerCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node found on its way to another. ``addr`` is the control port that it tried.

    ``heard`` is what came in from the other meanwhile: a question that arrives but whose answer
    does not tells which way is broken. ``encrypted`` is tried where encrypted networks lead.
    ``tunnelled``: all networks use the tunnels. ``obstacle`` is why the two have no path.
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


class TrafficKind(enum.StrEnum):
    """Packets that a node needs."""

    VXLAN = "vxlan"
    CONTROL = "control"
    TASKS = "tasks"  # between tasks of different nodes
    NAMES = "names"  # questions of a node's own tasks
    WIREGUARD = "wireguard"  # of encrypted networks, as it is on the wire
    ENCRYPTED = "encrypted"  # the same, out of the tunnels


class FirewallBlock(msgspec.Struct, frozen=True, kw_only=True):
    """A chain of another program that refuses what a node needs."""

    chain: str
    traffic: TrafficKind


class NodeCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node found.

    ``differences`` are the things in which its kernel is not as planned (``more`` others are not
    named), ``repaired`` those that were and are no more; ``failure`` is why the kernel could not be
    looked at, or lags behind; ``problems`` are what it cannot forward at all; ``unmade`` are
    networks that the engine refused to make, and why. ``resolver`` is why names are not answered,
    ``engine`` what ails the engine's own rules. ``refusals`` are of other programs, ``suspects``
    those that may refuse what comes from other nodes. ``mtu`` is the largest packet between nodes,
    ``encrypted_mtu`` that of encrypted networks, 0 without tunnels. ``began`` and ``ended`` are by
    its own clock; ``offset`` is how far that is ahead of the asker's, who fills it in.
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
    mtu: int = 0
    encrypted_mtu: int = 0
    data_port: int = DEFAULT_DATA_PORT
    control_port: int = DEFAULT_CONTROL_PORT
    peers: tuple[PeerCheck, ...] = ()


def clock_offset(sent: Instant, started_at: Instant, ended: Instant, received: Instant) -> Nanos:
    """How far another's clock is ahead, as NTP has it: what the way took cancels out."""
    return Nanos(((started_at - sent) + (ended - received)) // 2)
