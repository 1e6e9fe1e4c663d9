"""The facts about the host that a forwarding plan depends on."""

from typing import Final

import msgspec

from swarmlet.model.tunnels import TunnelKeys
from swarmlet.net.plan.constants import FIRST_RULE

#: The MTU to assume if the underlay device is unknown.
DEFAULT_MTU: Final = 1500


class PortMapping(msgspec.Struct, frozen=True):
    """A port of this host that leads to a container. ``host_address`` is "" for all addresses."""

    protocol: str
    host_address: str
    host_port: int
    container_port: int


class PortOwner(msgspec.Struct, frozen=True):
    """The IPv4 and MAC address that the engine assigned to a container in one network.

    ``mappings`` are its published ports, if the engine does not forward them.
    """

    address: str
    mac: str
    mappings: tuple[PortMapping, ...] = ()


class BridgePort(msgspec.Struct, frozen=True):
    """A port of one of our bridges. ``number`` is its interface index.

    ``namespace`` is the id of its veth peer's namespace, or -1 if there is no peer in another
    namespace. ``owner`` is the connected container, if known.
    """

    bridge: str
    number: int = 0
    namespace: int = -1
    owner: PortOwner | None = None


class LocalTunnel(msgspec.Struct, frozen=True):
    """This node's WireGuard keys. ``warming``: it is about to switch to the spare key's tunnel."""

    keys: TunnelKeys
    warming: bool = False


class HostNetworkFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The network settings of the host that a plan depends on.

    ``has_address``: an interface has the node's advertised address (false behind NAT). ``underlay``
    is that interface, or "". ``accept_chain`` is the iptables chain that must accept forwarded
    packets, or ""; ``guarded`` are other chains that may refuse our packets. ``ports`` are the
    ports of our bridges, ``gateways`` the bridges' MAC addresses. Without a ``tunnel`` the node
    cannot encrypt, and ``no_tunnel`` is the reason. ``can_log``: the kernel accepts the rules that
    log packets for the daemon. ``first_rule`` is the priority of our first policy rule.
    ``blocks_transit``: only swarmlet needs IP forwarding, and no other firewall stops the host from
    acting as a router. ``engine_table``: the engine keeps its rules in a table of nftables.
    ``engine_chains``: it has them in iptables.
    """

    has_address: bool = True
    underlay: str = ""
    underlay_mtu: int = DEFAULT_MTU
    bridge_nf: bool = False
    accept_chain: str = ""
    guarded: frozenset[str] = frozenset()
    ports: dict[str, BridgePort] = {}
    gateways: frozenset[str] = frozenset()
    tunnel: LocalTunnel | None = None
    no_tunnel: str = ""
    can_log: bool = True
    first_rule: int = FIRST_RULE
    blocks_transit: bool = False
    engine_table: bool = False
    engine_chains: bool = False

    @property
    def engine_has_rules(self) -> bool:
        """Whether the Docker Engine's own firewall rules are there, in iptables or in nftables."""
        return self.engine_table or self.engine_chains
