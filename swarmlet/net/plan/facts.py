"""What is read from the machine before its forwarding is planned."""

from typing import Final

import msgspec

from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.plan.constants import FIRST_RULE

#: Ethernet's, for a host whose underlay device is not known.
DEFAULT_MTU: Final = 1500


class PortMapping(msgspec.Struct, frozen=True):
    """A port of this host that leads to a container. ``host_address`` is "" for all addresses."""

    protocol: str
    host_address: str
    host_port: int
    container_port: int


class PortOwner(msgspec.Struct, frozen=True):
    """What an engine gave a container at one of its networks: an IPv4 and a hardware address.

    ``mappings`` are its published ports, if the engine does not forward them.
    """

    address: str
    mac: str
    mappings: tuple[PortMapping, ...] = ()


class BridgePort(msgspec.Struct, frozen=True):
    """A port of one of our bridges: its interface's number, and the namespace of the other end.

    ``namespace`` is -1 where it has no other end, or one that is here. ``owner`` is what is plugged
    in, where known.
    """

    bridge: str
    number: int = 0
    namespace: int = -1
    owner: PortOwner | None = None


class LocalTunnel(msgspec.Struct, frozen=True):
    """This node's lanes. ``warming``: the one that it does not send by yet is about to be."""

    keys: TunnelKeys
    warming: bool = False


class HostNetworkFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What is read from the machine.

    ``has_address``: whether an interface bears the address that peers know this node by (not so
    behind address translation). ``underlay`` is the device that bears it, "" if none does.
    ``accept_chain`` is the iptables chain where forwarded packets must be accepted, "" if none need
    be; ``guarded`` are other chains that may refuse packets: to this host, or from other nodes.
    ``ports`` are those of our bridges, ``gateways`` the bridges' own hardware addresses. Without a
    ``tunnel`` this node cannot encrypt; ``no_tunnel`` says why. Without ``can_log`` its kernel
    refuses the rule that logs the clients of a sleeping service. ``first_rule`` is the priority at
    which our policy rules begin. ``blocks_transit``: the host forwards packets only because of us,
    and no other firewall keeps it from being a router.
    """

    has_address: bool = True
    underlay: str = ""
    underlay_mtu: int = DEFAULT_MTU
    bridge_nf: bool = False
    accept_chain: str = ""
    guarded: frozenset[str] = frozenset()
    ports: dict[str, BridgePort] = msgspec.field(default_factory=dict[str, BridgePort])
    gateways: frozenset[str] = frozenset()
    tunnel: LocalTunnel | None = None
    no_tunnel: str = ""
    can_log: bool = True
    first_rule: int = FIRST_RULE
    blocks_transit: bool = False
