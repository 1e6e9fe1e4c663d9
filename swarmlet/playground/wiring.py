"""Builds the commands that create a playground's bridges, cables, routers and partitions."""

from collections.abc import Sequence
from ipaddress import IPv4Network
from typing import Final

from swarmlet.playground.layout import (
    PlaygroundLayout,
    gateway,
    mac_address,
)
from swarmlet.playground.state import PlaygroundRecord
from swarmlet.playground.topology import ipv6_address, router_address

Commands = list[list[str]]

#: The rules of a router at home: hosts connect out with its address, and nothing connects in.
_MASQUERADE: Final = (
    "add table inet swl_home; "
    "add chain inet swl_home swl_outgoing { type nat hook postrouting priority 100; }; "
    "add rule inet swl_home swl_outgoing oifname eth0 masquerade; "
    "add chain inet swl_home swl_incoming { type filter hook forward priority 0; }; "
    "add rule inet swl_home swl_incoming iifname eth0 ct state != { established, related } drop"
)


def bridge_commands(layout: PlaygroundLayout, record: PlaygroundRecord) -> Commands:
    commands: Commands = []
    for number, network in enumerate(record.networks):
        bridge = layout.bridge_of(number)
        commands += [
            ["ip", "link", "add", bridge, "address", mac_address(bridge), "type", "bridge"],
            *_add_address(["ip"], record, str(gateway(IPv4Network(network))), bridge),
            ["ip", "link", "set", bridge, "up"],
            ["iptables", "-w", "-I", *forward_rule(bridge)],
        ]
        if record.ipv6:
            commands.append(["ip6tables", "-w", "-I", *forward_rule(bridge)])
    return commands


def forward_rule(bridge: str) -> list[str]:
    """Return the rule that lets hosts talk to each other, for ``iptables -I`` and ``-D``.

    Where br_netfilter is loaded, bridged frames pass through FORWARD, and a Docker on the machine
    sets that chain's policy to DROP. One rule of our own needs no change of a global setting.
    """
    return ["FORWARD", "-i", bridge, "-o", bridge, "-j", "ACCEPT"]


def router_commands(layout: PlaygroundLayout, record: PlaygroundRecord) -> Commands:
    """Return the commands that create the router between the subnets, and the NAT routers."""
    if not record.routed:
        return []
    hub = router_address(record.network)
    legs = {s.number: router_address(s.network) for s in record.subnets if not s.nat_address}
    inner = ["ip", "-n", layout.router_netns(0)]
    commands = _router(layout, record, 0, {0: hub, **legs})
    commands.append([*inner, "route", "add", "blackhole", "default"])
    if record.ipv6:
        commands.append([*inner, "-6", "route", "add", "blackhole", "default"])
    for subnet in record.subnets:
        if subnet.nat_address:
            netns = layout.router_netns(subnet.number)
            legs = {0: subnet.nat_address, subnet.number: router_address(subnet.network)}
            commands += _router(layout, record, subnet.number, legs)
            commands += _default_route(["ip", "-n", netns], record, hub)
            commands.append(["nsenter", f"--net=/run/netns/{netns}", "nft", _MASQUERADE])
    return commands


def _router(
    layout: PlaygroundLayout, record: PlaygroundRecord, number: int, legs: dict[int, str]
) -> Commands:
    """The commands that create a router; ``legs`` has its address in each of its subnets."""
    netns = layout.router_netns(number)
    sysctl = ["nsenter", f"--net=/run/netns/{netns}", "sysctl", "-qw"]
    commands = [*_namespace(netns), [*sysctl, "net.ipv4.ip_forward=1"]]
    if record.ipv6:
        # A router asks for its neighbours only once its link-local address is confirmed.
        commands.append([*sysctl, "net.ipv6.conf.all.forwarding=1"])
        commands.append([*sysctl, "net.ipv6.conf.default.accept_dad=0"])
    for subnet, address in legs.items():
        cable, device = f"{layout.link_prefix}r{number}-{subnet}", f"eth{subnet}"
        commands += _plug(netns, device, cable, layout.bridge_of(subnet))
        commands += _add_address(["ip", "-n", netns], record, address, device)
    return commands


def connect_commands(
    layout: PlaygroundLayout, record: PlaygroundRecord, host: str, address: str
) -> Commands:
    """Return the commands that create a host's network namespace and its veth to the bridge."""
    paths = layout.host(host)
    inner = ["ip", "-n", paths.netns]
    return [
        *_namespace(paths.netns),
        *_plug(paths.netns, "eth0", paths.cable, layout.bridge_of(record.subnet_of(host).number)),
        *_add_address(inner, record, address, "eth0"),
        *_default_route(inner, record, record.gateway_of(host)),
    ]


def renumber_commands(
    layout: PlaygroundLayout, record: PlaygroundRecord, host: str, before: str, address: str
) -> Commands:
    """Return the commands that change a running host's address, as a new DHCP lease does."""
    inner = ["ip", "-n", layout.host(host).netns]
    old = [f"{before}/24", *([f"{ipv6_address(before)}/64"] if record.ipv6 else [])]
    return [
        *[[*inner, "addr", "del", prefix, "dev", "eth0"] for prefix in old],
        *_add_address(inner, record, address, "eth0"),
        *_default_route(inner, record, record.gateway_of(host)),  # it went with the old address
    ]


def _namespace(netns: str) -> Commands:
    return [["ip", "netns", "add", netns], ["ip", "-n", netns, "link", "set", "lo", "up"]]


def _plug(netns: str, device: str, cable: str, bridge: str) -> Commands:
    card = ["name", device, "address", mac_address(cable), "netns", netns]
    return [
        ["ip", "link", "add", cable, "type", "veth", "peer", *card],
        ["ip", "link", "set", cable, "master", bridge, "up"],
        ["ip", "-n", netns, "link", "set", device, "up"],
    ]


def _add_address(ip: list[str], record: PlaygroundRecord, address: str, device: str) -> Commands:
    commands = [[*ip, "addr", "add", f"{address}/24", "dev", device]]
    if record.ipv6:
        commands.append([*ip, "addr", "add", f"{ipv6_address(address)}/64", "dev", device, "nodad"])
    return commands


def _default_route(ip: list[str], record: PlaygroundRecord, gateway: str) -> Commands:
    commands = [[*ip, "route", "replace", "default", "via", gateway]]
    if record.ipv6:
        commands.append([*ip, "-6", "route", "replace", "default", "via", ipv6_address(gateway)])
    return commands


def partition_script(
    layout: PlaygroundLayout, record: PlaygroundRecord, groups: Sequence[Sequence[str]]
) -> str:
    """Return the nftables script that drops every frame between hosts of different groups."""
    rules: list[str] = []
    for group in groups:
        others = [host for other in groups if other is not group for host in other]
        cables = _cables(layout, group)
        rules.append(f"iifname {cables} oifname {_cables(layout, others)} drop")
        if record.routed:  # such frames go to a router's cable, or come from one
            ipv4_addresses = [host.address for host in record.hosts if host.name in others]
            for family, addresses in (
                ("ip", ipv4_addresses),
                ("ip6", map(ipv6_address, ipv4_addresses)),
            ):
                listed = "{ " + ", ".join(addresses) + " }"
                rules.append(f"iifname {cables} {family} daddr {listed} drop")
                rules.append(f"oifname {cables} {family} saddr {listed} drop")
    body = "\n".join(f"  {rule}" for rule in rules)
    table = f"table bridge {layout.filter_table}"
    chain = f"chain swl_partition {{\n  type filter hook forward priority -300;\n{body}\n }}"
    return f"{table} {{}}\ndelete {table}\n{table} {{\n {chain}\n}}\n"


def _cables(layout: PlaygroundLayout, hosts: Sequence[str]) -> str:
    return "{ " + ", ".join(f'"{layout.host(host).cable}"' for host in hosts) + " }"
