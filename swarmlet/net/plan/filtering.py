"""The nftables chains that every packet passes: isolation of networks, and the path of replies.

They refer to sets and maps that :mod:`swarmlet.net.plan.sets` fills, so they do not change when
tasks come and go.

A packet is ours if it enters or leaves by our links, or if we redirected it. An address in a
network's subnet is not enough: a neighbour of the host may have it too.
"""

import functools
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from swarmlet.model.publish_addresses import RELAY_TARGET
from swarmlet.model.tunnels import lane_ports
from swarmlet.net.plan.client_limits import LIMIT_CLIENTS, LIMIT_SOURCE_PORTS
from swarmlet.net.plan.constants import (
    ABANDONED,
    ACCEPTED,
    BRIDGE_PREFIX,
    CLIENT_PROBE,
    DEVICE,
    EMPTY,
    ENCRYPTED,
    ENCRYPTED_DEVICE,
    ENCRYPTED_VNI,
    ENTRY,
    EXTERNAL,
    FLOW_TARGETS,
    LANE_DEVICES,
    PUBLISHED,
    REDIRECTED,
    REDIRECTED_PORTS,
    REPLY,
    UDP_TARGETS,
    VNI,
    vtep_mac,
)
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts
from swarmlet.net.plan.ruleset import NftChain

_PROTOCOLS: Final = "meta l4proto { tcp, udp, sctp }"

#: Matches our VXLAN identifier, 96 bits into the UDP header. Other overlays may use the same port.
_VNI_MATCH: Final = f"@th,96,24 {VNI}"
_ENCRYPTED_VNI_MATCH: Final = f"@th,96,24 {ENCRYPTED_VNI}"

#: The VXLAN devices of a node without encrypted networks, and of a node with them.
_PLAIN: Final = f'"{DEVICE}"'
_BOTH_DEVICES: Final = f'{{ "{DEVICE}", "{ENCRYPTED_DEVICE}" }}'
_LANES: Final = "{ " + ", ".join(f'"{name}"' for name in LANE_DEVICES) + " }"
_ANY_BRIDGE: Final = f'"{BRIDGE_PREFIX}*"'

#: A connection that came from another node has that node's number as its zone, in one direction.
_REPLY_TO_PEER: Final = "ct original zone != 0 ct direction reply"
_TO_ENTRY: Final = "ct reply zone 0 jump to_entry"
_TO_ENCRYPTED: Final = f"meta mark set meta mark or {ENCRYPTED:#x}"
_NO_ENTRY: Final = f"meta mark set meta mark and {0xFFFF_FFFF ^ (REPLY | ENTRY | ENCRYPTED):#x}"
_NOT_PUBLISHED: Final = f"ct mark and {PUBLISHED:#x} == 0"
_DNS_QUERIES: Final = "meta l4proto { tcp, udp } th dport 53"

#: From a task that is in internal networks only.
_ISOLATED: Final = "ip saddr @internal ip saddr != @egress"

_DEAD: Final = "ip daddr @overlay ip daddr != @live"

#: Redirected to a task from a port of this host: by us, or by the engine (mode=host, -p).
_FROM_HOST_PORT: Final = "ip daddr @overlay ct status dnat ct original ip daddr != @overlay"

#: A TCP segment outside the window is not translated, so its receiver would reset the connection.
_OUT_OF_WINDOW: Final = "ct state invalid meta l4proto tcp"

#: A server's segment after its connection's entry was lost. It would take the place of the entry
#: that the client's next segment makes again.
_ORPHAN: Final = "tcp flags and syn == 0 tcp sport < 32768"

#: A server's answer to the probe for a connection whose client has been reset or given up.
_RESET_ABANDONED: Final = f"ip saddr . tcp sport . ip daddr . tcp dport @{ABANDONED} goto refuse"

#: To this host, also by broadcast or multicast: the kernel's VXLAN socket takes those too.
_TO_HOST: Final = "fib daddr type != unicast"

#: Only in the original direction, because the refusal itself passes the same hooks.
_NO_BACKEND: Final = f"ct direction original ct mark and {EMPTY:#x} != 0 goto refuse"

#: Rejects a packet, so that the client fails at once.
REFUSE: Final = NftChain(("meta l4proto tcp reject with tcp reset", "reject"))

#: Accepts a connection and marks it, so that our iptables rules accept it too. Packets are not
#: marked, because the VXLAN device does not cache routes for marked packets.
ALLOW: Final = NftChain((f"ct mark set ct mark or {ACCEPTED:#x}", "accept"))

#: The same for connections that the operator's rules in DOCKER-USER must see first.
_ALLOW_EXTERNAL: Final = NftChain((f"ct mark set ct mark or {ACCEPTED | EXTERNAL:#x}", "accept"))

#: The chains for each kind of incoming link.
FROM_PEER: Final = "from_peer"
FROM_PLAIN: Final = "from_plain"
FROM_TUNNEL: Final = "from_tunnel"
FROM_TASK: Final = "from_task"


def _published(ports: Iterable[BridgePort]) -> NftChain:
    """The chain that redirects ports of this host: to services first, then to local containers.

    The newest container comes first, because the port of its predecessor may still be listed.
    """
    mappings = (
        (f"ip daddr {mapping.host_address} " if mapping.host_address else "")
        + f"{mapping.protocol} dport {mapping.host_port} "
        + f"dnat to {port.owner.address}:{mapping.container_port}"
        for port in sorted(ports, key=lambda port: -port.number)
        if port.owner
        for mapping in port.owner.mappings
    )
    return NftChain(
        (
            f"{_PROTOCOLS} ip daddr . meta l4proto . th dport vmap @pub_at",
            f"{_PROTOCOLS} meta l4proto . th dport vmap @pub",
            *mappings,
        )
    )


def ip_chains(
    data_port: int,
    control_port: int,
    host: HostNetworkFacts,
    *,
    vtep: str,
    encrypted_vtep: str = "",
    encrypts_all: bool = False,
) -> dict[str, NftChain]:
    """The chains of table ``ip swarmlet`` that do not depend on services or tasks.

    ``vtep`` is this node's overlay address. ``encrypted_vtep`` is its address in the encrypted
    overlay, or "" if there is none.
    """
    ports = ", ".join(map(str, (data_port, *lane_ports(data_port))))
    cluster_rules = (
        f"tcp dport {control_port} return",
        f"udp dport {{ {ports} }} return",
        _SKIP_DNS,
    )
    encrypted = bool(encrypted_vtep)
    chains = {
        "refuse": REFUSE,
        "let": ALLOW,
        "let_external": _ALLOW_EXTERNAL,
        "arriving": _ARRIVING,
        "published": _published(host.ports.values()),
        "tunnel": _tunnel(host.underlay),
        FROM_TASK: _FROM_TASKS,
        "raw": _raw(data_port, encrypted=encrypted),
        "raw_out": _raw_out(data_port, encrypted=encrypted),
        "entry": _entry(encrypted=encrypted),
        "entry_local": _entry_local(encrypted_vtep),
        "leave": _leave(encrypted=encrypted),
        "nat_in": _nat("prerouting", "dstnat - 5", cluster_rules, "arriving"),
        "nat_local": _nat("output", "-105", cluster_rules, "published"),
        "known": _ESTABLISHED,
        "gone": _gone(encrypted=encrypted),
        "forward": _forward(data_port, encrypted=encrypted),
        "of_node": _forward_of_node(encrypted=encrypted),
        "of_outside": _forward_of_outside(encrypted=encrypted),
        "way_out": _way_out(engine_table=host.engine_table),
        "transit": _transit(host.underlay) if host.blocks_transit else NftChain(()),
        "input": _INPUT,
        "input_new": _input_new(vtep, encrypted_vtep, control_port),
        "input_stray": _input_stray(encrypted=encrypted),
        "output": _OUTPUT,
        "output_dead": _output_dead(vtep, encrypted_vtep),
        "nat_away": _NAT_AWAY,
        "nat_out": _nat_out(vtep, encrypted_vtep),
    }
    if encrypted:
        chains[FROM_PLAIN] = _FROM_PLAIN
        chains[FROM_TUNNEL] = _tunnel_input_chain(data_port)
        chains["clamp"] = _CLAMP
        chains["leak"] = _leak(encrypted_vtep)
        chains["sealed"] = _plaintext_guard_chain(data_port, encrypts_all=encrypts_all)
    if host.bridge_nf:
        chains["redirected"] = _REDIRECTED
    return chains


def _devices(*, encrypted: bool) -> str:
    return _BOTH_DEVICES if encrypted else _PLAIN


def _raw(data_port: int, *, encrypted: bool) -> NftChain:
    """The chain that drops packets with a forged source, before connection tracking."""
    outer = f"udp dport {data_port} {_ENCRYPTED_VNI_MATCH} {_TO_HOST}"
    return NftChain(
        (
            *((f"{outer} iifname != {_LANES} drop",) if encrypted else ()),
            f"udp dport {data_port} {_VNI_MATCH} {_TO_HOST} goto tunnel",
            "iifname vmap @doors",
            f"iifname {_ANY_BRIDGE} drop",
            'ip saddr @live iifname != "lo" drop',
        ),
        "type filter hook prerouting priority raw - 5",
    )


def _raw_out(data_port: int, *, encrypted: bool) -> NftChain:
    """The chain that exempts outgoing VXLAN packets and probes of idle ends from tracking.

    Each direction of VXLAN has its own source ports, so tracking would never match a reply.
    """
    vni_matches = (_VNI_MATCH, _ENCRYPTED_VNI_MATCH) if encrypted else (_VNI_MATCH,)
    answer = "ip daddr . tcp dport . ip saddr . tcp sport"
    return NftChain(
        (
            *(f"udp dport {data_port} {vni_match} notrack" for vni_match in vni_matches),
            f"meta mark {CLIENT_PROBE:#x} tcp flags syn update @{ABANDONED} {{ {answer} }}",
            f"meta mark {CLIENT_PROBE:#x} notrack",
        ),
        "type filter hook output priority raw - 5",
    )


def _tunnel(underlay: str) -> NftChain:
    """The chain that accepts VXLAN only from peers, and not from containers of this host."""
    not_underlay = f'iifname != "{underlay}" ' if underlay else ""
    return NftChain(
        (
            "ip saddr != @peers drop",
            "iifname @bridges drop",
            # A plain container can forge a peer's address, but arrives on another interface.
            f"{not_underlay}fib saddr . iif oif missing drop",
            "notrack",
        )
    )


#: route_localnet opens the host's own 127.0.0.0/8 to these links.
_NO_LOOPBACK: Final = "ip daddr 127.0.0.0/8 drop"


@functools.lru_cache(maxsize=8)
def peer_chains(peers: tuple[int, ...]) -> dict[str, NftChain]:
    """The chains that note which of these nodes a connection came from, and mark its replies.

    The node's number is the connection's zone. One client may reach a backend through two nodes
    from the same port, and the zone keeps the two connections apart.
    """
    if not peers:  # nft refuses an empty map in a rule
        return {FROM_PEER: NftChain(("drop",)), "to_entry": NftChain(())}
    zones = ", ".join(f"{vtep_mac(number)} : {number}" for number in peers)
    marks = ", ".join(f"{number} : {REPLY | number:#x}" for number in peers)
    set_zone = f"ct original zone set ether saddr map {{ {zones} }}"
    return {
        FROM_PEER: NftChain((_NO_LOOPBACK, f"{set_zone} accept", "drop")),
        "to_entry": NftChain((f"meta mark set ct original zone map {{ {marks} }}",)),
    }


#: Drops packets of encrypted networks that arrive unencrypted.
_FROM_PLAIN: Final = NftChain(
    ("ip saddr @encrypted drop", "ip daddr @encrypted drop", f"goto {FROM_PEER}")
)


def _tunnel_input_chain(data_port: int) -> NftChain:
    """The chain that accepts only VXLAN from tunnels, so they cannot bypass the host's firewall."""
    vxlan_match = f"udp dport {data_port} {_ENCRYPTED_VNI_MATCH} fib daddr type local"
    return NftChain((f"{vxlan_match} notrack accept", "drop"))


def nat_tunnel_chains(data_port: int, senders: Collection[str]) -> dict[str, NftChain]:
    """Chains that let VXLAN from these tunnel addresses through the host's firewall.

    A machine behind NAT opens no port. Passing needs a connection mark, so these packets are
    tracked.
    """
    if not senders:
        return {}
    match = f"ip saddr {{ {', '.join(senders)} }} udp dport {data_port} {_ENCRYPTED_VNI_MATCH}"
    untracked = _tunnel_input_chain(data_port).rules
    return {
        FROM_TUNNEL: NftChain((f"{match} fib daddr type local accept", *untracked)),
        "nat_tunnels": NftChain(
            (f"iifname {_LANES} {match} goto let",), "type filter hook input priority filter - 6"
        ),
    }


#: A task sends from its own addresses only, whichever of its links the packet takes.
_FROM_TASKS: Final = NftChain((_NO_LOOPBACK, "iifname . ip saddr != @sources drop"))


def _entry(*, encrypted: bool) -> NftChain:
    """The chain that marks replies, to route them via the node that the client connected to.

    It runs after other programs' mangle rules: wg-quick overwrites the marks of UDP packets there.
    """
    reply = f"{_REPLY_TO_PEER} iifname != {_devices(encrypted=encrypted)}"
    return NftChain(
        (
            # Also for clients that are tasks: this node may have no route to their network.
            f"{reply} {_TO_ENTRY}",
            *((f"{reply} ip saddr @encrypted {_TO_ENCRYPTED}",) if encrypted else ()),
        ),
        "type filter hook prerouting priority mangle + 5",
    )


def _entry_local(encrypted_vtep: str) -> NftChain:
    """The chain that marks the host's own replies, so they return via the node of the request."""
    reply = _REPLY_TO_PEER
    encrypted_rules = (
        f"{reply} ip saddr @encrypted {_TO_ENCRYPTED}",
        f"{reply} ip saddr {encrypted_vtep} {_TO_ENCRYPTED}",
    )
    return NftChain(
        (
            f"{reply} {_TO_ENTRY}",
            *(encrypted_rules if encrypted_vtep else ()),
        ),
        "type route hook output priority mangle + 5",
    )


def _leave(*, encrypted: bool) -> NftChain:
    """The chain that clears the reply mark after routing, or the VXLAN packet would loop."""
    devices = _devices(encrypted=encrypted)
    return NftChain(
        (f"meta mark and {REPLY:#x} != 0 oifname {devices} {_NO_ENTRY}",),
        "type filter hook postrouting priority mangle - 5",
    )


#: DNS queries to the node's resolver, on the gateway addresses of its networks.
_SKIP_DNS: Final = f"ip daddr @overlay {_DNS_QUERIES} return"


#: To an address of this host, from anywhere but its own processes. The kernel would refuse a
#: loopback address only after we have redirected the packet.
_ARRIVING: Final = NftChain(
    ("ip daddr 127.0.0.0/8 return", f"jump {LIMIT_CLIENTS}", "goto published")
)


def _nat(hook: str, priority: str, cluster_rules: tuple[str, ...], ports_chain: str) -> NftChain:
    """The DNAT chain for virtual addresses and published ports, before the engine's (-100).

    ``cluster_rules`` exempt the cluster's own ports: publishing one would cut the cluster off.
    """
    return NftChain(
        ("ip daddr vmap @vips", *cluster_rules, f"fib daddr type local jump {ports_chain}"),
        f"type nat hook {hook} priority {priority}",
    )


#: With bridge-nf-call-iptables a redirected packet may stay in its bridge. This mark lets it pass.
_REDIRECTED: Final = NftChain(
    (f"ct status dnat iifname @bridges meta mark set meta mark or {REDIRECTED:#x}",),
    "type filter hook prerouting priority dstnat + 5",
)


#: Handles established connections, which have most packets. The cheapest matches come first.
_ESTABLISHED: Final = NftChain(
    (
        # A reply to the client's entry node, which has a route to the client.
        f"{_REPLY_TO_PEER} accept",
        f"ct mark and {ACCEPTED:#x} != 0 ip daddr @live accept",
        # A task's connection to the outside, or another program has removed the mark.
        "ip daddr @live goto let_external",
        "ip daddr @overlay goto gone",
        f"ct mark and {ACCEPTED:#x} == 0 ip saddr @live goto let_external",
    )
)


def _gone(*, encrypted: bool) -> NftChain:
    """The chain that resets connections to a removed task, sparing LAN hosts in its subnet."""
    devices = _devices(encrypted=encrypted)
    return NftChain(
        (
            f"oifname {_ANY_BRIDGE} goto refuse",
            f"oifname {devices} goto refuse",
            f"ct direction original ct status dnat ct mark and {ACCEPTED:#x} != 0 goto refuse",
            f"iifname {devices} {_NOT_PUBLISHED} goto refuse",
        )
    )


def _foreign_output(*, encrypted: bool) -> str:
    """A match for packets that leave by none of our links."""
    return f"oifname != {_ANY_BRIDGE} oifname != {_devices(encrypted=encrypted)}"


def _forward(data_port: int, *, encrypted: bool) -> NftChain:
    """The forward chain, which isolates networks from each other and from the outside."""
    return NftChain(
        (
            # Only the host may send into tunnels: peers would trust forwarded packets as its own.
            *((f"oifname {_LANES} drop",) if encrypted else ()),
            # Through this node's own masquerading a container would look like this node to a peer.
            f"udp dport {data_port} {_VNI_MATCH} ip daddr @peers drop",
            "ct state established,related goto known",
            _RESET_ABANDONED,
            f"iifname {_devices(encrypted=encrypted)} goto of_node",
            "iifname != @bridges goto of_outside",
            f"{_OUT_OF_WINDOW} drop",
            f"{_ORPHAN} ip saddr . ip daddr != @pairs drop",
            f"{_foreign_output(encrypted=encrypted)} {_NOT_PUBLISHED} goto way_out",
            # Dead tasks, and virtual addresses without a backend.
            f"{_DEAD} goto refuse",
            "ip saddr . ip daddr @pairs goto let",
            f"{_ISOLATED} reject with icmp admin-prohibited",
            f"ct mark and {PUBLISHED:#x} != 0 goto let",
            f"{_FROM_HOST_PORT} goto let_external",
            "ip daddr @overlay reject with icmp admin-prohibited",
        ),
        "type filter hook forward priority filter - 5",
    )


def _way_out(*, engine_table: bool) -> NftChain:
    """The chain for tasks' new connections to the outside, or to the engine's other networks.

    Their fate is left to the engine's rules. If these are not in iptables, nothing there would
    accept the connections, and the policy of FORWARD may be DROP.
    """
    refusal = f"{_ISOLATED} reject with icmp admin-prohibited"
    return NftChain((refusal, "goto let_external") if engine_table else (refusal,))


def _forward_of_node(*, encrypted: bool) -> NftChain:
    """The chain for new connections from a peer, which has already checked their isolation."""
    return NftChain(
        (
            f"{_OUT_OF_WINDOW} drop",
            f"{_DEAD} goto refuse",
            f"{_foreign_output(encrypted=encrypted)} ct status and dnat == 0 drop",
            "goto let",
        )
    )


def _forward_of_outside(*, encrypted: bool) -> NftChain:
    """The chain that admits other machines and containers only through published ports."""
    return NftChain(
        (
            f"{_foreign_output(encrypted=encrypted)} {_NOT_PUBLISHED} goto transit",
            # The source claims to be in a network of this node, and could get no reply.
            f"fib saddr oifname {_ANY_BRIDGE} drop",
            f"{_OUT_OF_WINDOW} drop",
            f"{_DEAD} goto refuse",
            f"ct mark and {PUBLISHED:#x} != 0 goto let",
            f"{_FROM_HOST_PORT} goto let_external",
            "drop",
        )
    )


def _transit(underlay: str) -> NftChain:
    """The chain that keeps the host from routing traffic, except for containers and VMs."""
    from_bridge = 'meta iifkind "bridge"'
    guests = (
        f'{from_bridge} iifname != "{underlay}" return',
        # With bridge-nf-call-iptables, frames that stay in a bridge come here too.
        f'{from_bridge} oifname "{underlay}" return',
    )
    return NftChain(
        ("ct status dnat return", *(guests if underlay else (f"{from_bridge} return",)), "drop")
    )


_INPUT: Final = NftChain(
    (_NO_BACKEND, "ct state new goto input_new", f"{_OUT_OF_WINDOW} goto input_stray"),
    "type filter hook input priority filter - 5",
)


def _input_stray(*, encrypted: bool) -> NftChain:
    """The chain that drops out-of-window TCP segments of tasks, which the host would reset."""
    return NftChain(
        (
            "iifname @bridges drop",
            f"iifname {_devices(encrypted=encrypted)} drop",
            f"ip daddr . tcp dport @{REDIRECTED_PORTS} drop",
        )
    )


def _input_new(vtep: str, encrypted_vtep: str, control_port: int) -> NftChain:
    """The chain that accepts DNS queries and probes, and blocks all else from internal networks."""
    devices = _devices(encrypted=bool(encrypted_vtep))
    own = f"{{ {vtep}, {encrypted_vtep} }}" if encrypted_vtep else vtep
    from_node = f"iifname {devices} ip saddr != @overlay ip daddr {own}"
    return NftChain(
        (
            f'ip daddr @gateways iifname != @bridges iifname != {devices} iifname != "lo" drop',
            _RESET_ABANDONED,
            f"{_ORPHAN} ip saddr @live drop",
            # Gateways serve DNS. The rest of this host, its resolvers too, counts as outside.
            f"ip saddr @overlay ip daddr @gateways {_DNS_QUERIES} goto let",
            f"iifname @bridges {_ISOLATED} goto refuse",
            f"iifname {devices} {_ISOLATED} goto refuse",
            f"{from_node} icmp type echo-request goto let",
            f"{from_node} tcp dport {control_port} goto let",
        )
    )


#: A tunnel carries less than the bridge of an unencrypted network, and a client's firewall may drop
#: the ICMP message that says so.
_CLAMP: Final = NftChain(
    (f'oifname "{ENCRYPTED_DEVICE}" tcp flags syn tcp option maxseg size set rt mtu',),
    "type filter hook forward priority mangle - 5",
)

#: From this host's own processes.
_OUTPUT: Final = NftChain(
    (
        _NO_BACKEND,
        # The relay reaches published ports only, and never a program of this host in their place.
        f"ip daddr {RELAY_TARGET} goto refuse",
        # A packet redirected from a virtual address still has the output interface "lo".
        f"{_DEAD} fib daddr type != local goto output_dead",
    ),
    "type filter hook output priority filter - 5",
)


def _output_dead(vtep: str, encrypted_vtep: str) -> NftChain:
    """The chain that refuses the host's packets to dead tasks, sparing LAN hosts in the subnet."""
    own_addresses = ", ".join(filter(None, (vtep, encrypted_vtep)))
    matches = (
        f"oifname {_ANY_BRIDGE}",
        f"ip saddr {{ {own_addresses} }}",
        "ct direction original ct status dnat",
    )
    return NftChain(tuple(f"{match} {rule}" for match in matches for rule in _REFUSALS))


_REFUSALS: Final = (f"{_OUT_OF_WINDOW} drop", "goto refuse")


def _nat_out(vtep: str, encrypted_vtep: str) -> NftChain:
    """The SNAT chain. A client keeps its address unless replies would then bypass this node."""
    frontend = "ct original ip daddr . ct original proto-dst"
    return NftChain(
        (
            # Record the targets of redirected flows, so that their flows can be deleted later.
            f"meta l4proto udp ip daddr @overlay ct status dnat add @{UDP_TARGETS} {{ ip daddr }}",
            f"ct status dnat ip daddr @overlay add @{FLOW_TARGETS} {{ ip daddr }}",
            f"meta l4proto tcp {_FROM_HOST_PORT} add @{REDIRECTED_PORTS} {{ {frontend} }}",
            f"{_foreign_output(encrypted=bool(encrypted_vtep))} goto nat_away",
            # A task that reaches itself.
            "ip saddr . ip daddr @selves masquerade",
            *(_nat_out_encrypted(vtep, encrypted_vtep) if encrypted_vtep else ()),
            # Processes of this host, and of the other nodes: their replies go back through here.
            f"ip daddr @overlay ct status dnat fib saddr type local snat to {vtep}",
            f"ip daddr @overlay ip saddr @peers snat to {vtep}",
        ),
        "type nat hook postrouting priority srcnat - 5",
    )


#: Masquerades tasks' outgoing traffic. Each local task's address pairs with itself in @selves.
_NAT_AWAY: Final = NftChain(
    ("ip saddr . ip saddr != @selves return", f"jump {LIMIT_SOURCE_PORTS}", "masquerade")
)


def _nat_out_encrypted(vtep: str, encrypted_vtep: str) -> tuple[str, ...]:
    return (
        f"ip daddr @encrypted ct status dnat fib saddr type local snat to {encrypted_vtep}",
        f"ip daddr @encrypted ip saddr @peers snat to {encrypted_vtep}",
        # To a published port of an unencrypted network: with this node's address.
        f"ip saddr @encrypted oifname {_PLAIN} snat to {vtep}",
        # Also through a tunnel, because the path may change while the connection is open.
        f'ip saddr @encrypted ip daddr != @encrypted oifname "{ENCRYPTED_DEVICE}" snat to {vtep}',
    )


def _plaintext_guard_chain(data_port: int, *, encrypts_all: bool) -> NftChain:
    """The chain that drops packets of encrypted networks that would leave unencrypted.

    It runs after all NAT, and holds even if a tunnel disappears and its address is routed to the
    underlay. With ``encrypts_all`` it applies to the tasks of every network.
    """
    of_tasks = ("ip saddr @live oifname != @inside drop", "ip daddr @live oifname != @inside drop")
    outer = f"udp dport {data_port} {_ENCRYPTED_VNI_MATCH}"
    return NftChain(
        (
            f"{outer} fib saddr type local oifname != {_LANES} drop",
            "ip saddr @encrypted oifname != @inside goto leak",
            "ip daddr @encrypted oifname != @inside goto leak",
            *(of_tasks if encrypts_all else ()),
        ),
        "type filter hook postrouting priority 300",
    )


def _leak(encrypted_vtep: str) -> NftChain:
    """The chain that drops unencrypted packets of tasks, sparing LAN hosts in the same subnet."""
    matches = (
        f"oifname {_PLAIN}",
        "ip saddr @live",
        "ip daddr @live",
        "ip saddr @gateways",
        f"ip saddr {encrypted_vtep}",
        "ct state invalid,untracked",
        f"ct mark and {ACCEPTED | EXTERNAL:#x} == {ACCEPTED:#x}",
        "ct original zone != 0",
        "ct status dnat",
    )
    return NftChain(tuple(f"{match} drop" for match in matches))


# --- bridges ------------------------------------------------------------------------------------
# Table ``bridge swarmlet`` stops frames between the ports of our bridges. The bridge answers ARP
# for every neighbour, so all packets go through the rules of the IP layer.

#: The kernel treats a frame of VLAN 0 as untagged, but rules cannot see its payload.
_TAGGED: Final = "ether type { 8021q, 8021ad }"

#: A port with a known owner may send only from the addresses that its engine assigned.
_OWNED: Final = NftChain(
    (
        f"{_TAGGED} drop",
        "iifname . ether saddr != @macs drop",
        "ether type ip iifname . ip saddr != @pins drop",
        "ether type arp iifname . arp saddr ether != @macs drop",
        "ether type arp iifname . arp saddr ip != @pins drop",
    )
)


def bridge_chains(subnets: Sequence[str]) -> dict[str, NftChain]:
    """The bridge chains of a node whose bridges have these subnets.

    They apply to all bridges of the host, so they match no other subnet.
    """
    local = f"{{ {', '.join(subnets)} }}"
    unclaimed = (
        f"ether type ip ip saddr {local} ip saddr != @unclaimed drop",
        f"ether type arp arp saddr ip {local} arp saddr ip != @unclaimed drop",
    )
    fields = ("arp saddr ip", "arp daddr ip", "ip saddr", "ip daddr")
    return {
        # Before bridge-nf's connection tracking (-200) and before MAC learning, so a forged packet
        # creates no flow and diverts no traffic.
        "ports": NftChain(
            ("iifname @owned goto owned", "goto strange"),
            "type filter hook prerouting priority -300",
        ),
        "owned": _OWNED,
        # Unidentified ports and other programs' bridges may not use a known port's addresses.
        "strange": NftChain(
            (
                f"ether daddr @gateways {_TAGGED} drop",
                "ether saddr @taken drop",
                "ether type arp arp saddr ether @taken drop",
                *(unclaimed if subnets else ()),
            )
        ),
        "across": NftChain(
            (
                f"meta mark and {REDIRECTED:#x} != 0 accept",
                *(f"{field} {local} drop" for field in fields if subnets),
            ),
            "type filter hook forward priority -10",
        ),
    }
