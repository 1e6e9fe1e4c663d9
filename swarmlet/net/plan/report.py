"""Formats a forwarding plan, and finds the kernel's drift from it. Pure."""

from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.networks import node_address
from swarmlet.net.plan.constants import FIRST_RULE, FIRST_TABLE, OUT_OF_ORDER, vtep_mac
from swarmlet.net.plan.links import LinkState, Tunnel
from swarmlet.net.plan.planner import BasePlan, ForwardingPlan
from swarmlet.net.plan.policy_rules import return_path_rule
from swarmlet.net.plan.revisions import diff
from swarmlet.net.plan.ruleset import ObservedTable, expected_listing
from swarmlet.net.plan.services import ServicePlans
from swarmlet.runtime.checkpoints import paced

Json = dict[str, Any]


class ObservedHost(msgspec.Struct, frozen=True):
    """What was found on the host. A table that is not there is not in ``rules``."""

    links: LinkState
    rules: dict[str, ObservedTable]
    bridges: frozenset[str]


def format_plan(plan: ForwardingPlan) -> str:
    """The whole plan as text: the same plan gives the same text."""
    return "\n".join(_dump(plan)) + "\n"


def plan_to_json(plan: ForwardingPlan) -> Json:
    """The whole plan for programs; the records that it was made from are left out."""
    tables = ForwardingTables(me=plan.tables.me, data_port=plan.tables.data_port)
    stripped = replace(plan, tables=tables, frame=BasePlan(), parts=ServicePlans())
    document: Json = msgspec.to_builtins(stripped, str_keys=True, order="deterministic")
    del document["frame"], document["parts"]
    return document


def find_drift(plan: ForwardingPlan, observed: ObservedHost) -> list[str]:
    """Each thing in which the host is not as planned, by name."""

    def differences(names: Mapping[str, str]) -> Iterator[str]:
        yield from _missing_bridges(plan, observed)
        yield from _link_differences(plan.links, observed, names)
        yield from _rule_differences(plan, observed.rules, names)

    # To collect the names takes longer than to find that nothing differs.
    return list(differences(_names(plan))) if any(differences({})) else []


def without_pending(
    plan: ForwardingPlan, bridges: AbstractSet[str], ports: AbstractSet[str]
) -> ForwardingPlan:
    """A plan without what it only awaits: bridges and ports come and go with their tasks."""
    pending = {bridge.name for bridge in plan.bridges.values()} - bridges
    sysctls = {
        key: value
        for key, value in plan.links.sysctls.items()
        if pending.isdisjoint(key.split("/"))
    }
    return replace(
        plan,
        bridges={key: bridge for key, bridge in plan.bridges.items() if bridge.name in bridges},
        links=replace(plan.links, sysctls=sysctls, hairpin=plan.links.hairpin & ports),
    )


def _dump(plan: ForwardingPlan) -> Iterator[str]:
    names = _names(plan)
    links = plan.links
    yield f"node {plan.tables.me}"
    for problem in plan.problems:
        yield f"  left out: {problem}"
    yield "\nbridges"
    for bridge in plan.bridges.values():
        network = plan.tables.networks[bridge.network_id].name
        yield (
            f"  {bridge.name}: network {network}, {bridge.subnet}, "
            f"gateway {bridge.gateway}, mtu {bridge.mtu}"
        )
    yield "\nlinks"
    for name, device in links.devices.items():
        yield (
            f"  {name}: vxlan {device.vni}, udp port {device.port}, "
            f"from {device.local or 'any'}, {device.mac}, mtu {device.mtu}"
        )
    for name, tunnel in links.tunnels.items():
        yield f"  {name}: wireguard {tunnel.key}, udp port {tunnel.port}, mtu {tunnel.mtu}"
        for key, peer in sorted(tunnel.peers.items(), key=lambda item: item[1].address):
            alive = f", keepalive {peer.keepalive} s" if peer.keepalive else ""
            yield f"    peer {key} at {peer.endpoint}, {peer.address}{alive}"
    yield from (f"  address {address}" for address in sorted(links.addresses))
    yield from (
        f"  fdb {m} at {host}{_name_suffix(names, m)}" for m, host in sorted(links.fdb.items())
    )
    yield from (
        f"  neighbour {a} is {m}{_name_suffix(names, a)}"
        for a, m in sorted(links.neighbours.items())
    )
    rules = sorted(links.rules.items())
    yield from (f"  rule {rule}: {action}{_name_suffix(names, rule)}" for rule, action in rules)
    yield from (
        f"  route {d} {nexthop}{_name_suffix(names, d)}"
        for d, nexthop in sorted(links.routes.items())
    )
    yield from (
        f"  iptables {chain}: accept connections that swarmlet allows"
        for chain in sorted(links.accept)
    )
    yield from (f"  port {port}: hairpin" for port in sorted(links.hairpin))
    yield "\nsettings"
    yield from (f"  {key} = {value}" for key, value in sorted(links.sysctls.items()))
    yield "\nbackends"
    for frontend, backends in sorted(plan.balanced.items()):
        shares = ", ".join(
            f"{b.address}{f' x{b.weight}' if b.weight != 1 else ''}" for b in backends
        )
        yield f"  {frontend}{_name_suffix(names, frontend)} -> {shares or 'refused'}"
    for key, table in plan.rules.items():
        yield f"\ntable {key} {table.name}"
        for name, elements in table.sets.items():
            items = sorted(f"{k} : {v}" if v else k for k, v in elements.items.items())
            yield f"  {name} = {{ {', '.join(items)} }}"
        for name, chain in table.chains.items():
            yield f"  chain {name}{f' ({chain.hook})' if chain.hook else ''}"
            yield from (f"    {rule}" for rule in chain.rules)


def _missing_bridges(plan: ForwardingPlan, observed: ObservedHost) -> Iterator[str]:
    for bridge in plan.bridges.values():
        if bridge.name not in observed.bridges:
            network = plan.tables.networks[bridge.network_id].name
            yield f"bridge {bridge.name} (network {network}) is missing"


def _link_differences(
    desired: LinkState, observed: ObservedHost, names: Mapping[str, str]
) -> Iterator[str]:
    actual = observed.links
    yield from _devices(actual.devices, desired.devices)
    yield from _devices(*map(_without_peers, (actual.tunnels, desired.tunnels)))
    for name in desired.tunnels.keys() & actual.tunnels.keys():
        peers = _peers(actual.tunnels[name]), _peers(desired.tunnels[name])
        yield from _map_differences(f"peer of {name}", *peers, names=names)
    yield from _set_differences("address", actual.addresses, desired.addresses)
    yield from _map_differences("fdb entry", actual.fdb, desired.fdb, names)
    yield from _map_differences("neighbour", actual.neighbours, desired.neighbours, names)
    yield from _map_differences("rule", actual.rules, desired.rules, names)
    yield from _map_differences("route", actual.routes, desired.routes, names)
    # A setting that does not exist is that of a device which is missing, and named as such.
    desired_sysctls = {
        key: value for key, value in desired.sysctls.items() if key in actual.sysctls
    }
    yield from _map_differences("setting", actual.sysctls, desired_sysctls, names, extra=False)
    # Engines before 28 change the order for each new network. It is restored, and is no harm.
    accept = frozenset(place.removesuffix(OUT_OF_ORDER) for place in actual.accept)
    yield from _set_differences("accepting rule in iptables chain", accept, desired.accept)
    yield from (f"port {port} has no hairpin" for port in sorted(desired.hairpin - actual.hairpin))


def _devices(
    actual: Mapping[str, msgspec.Struct], desired: Mapping[str, msgspec.Struct]
) -> Iterator[str]:
    for name in sorted(actual.keys() | desired.keys()):
        if name not in desired:
            yield f"device {name} should not be there"
        elif name not in actual:
            yield f"device {name} is missing"
        elif actual[name] != desired[name]:
            yield f"device {name} differs: {_field_differences(actual[name], desired[name])}"


def _without_peers(tunnels: Mapping[str, Tunnel]) -> dict[str, Tunnel]:
    return {name: replace(tunnel, peers={}) for name, tunnel in tunnels.items()}


def _peers(tunnel: Tunnel) -> dict[str, str]:
    """Not where they are: WireGuard follows a peer to where its packets come from."""
    return {k: f"{p.address} keepalive {p.keepalive}" for k, p in tunnel.peers.items()}


def _rule_differences(
    plan: ForwardingPlan, listings: Mapping[str, ObservedTable], names: Mapping[str, str]
) -> Iterator[str]:
    for key, table in plan.rules.items():
        if key not in listings:
            yield f"nft table {table.ref} is missing"
            continue
        actual, desired = listings[key], expected_listing(table)
        yield from _set_differences(
            f"nft {key} set", frozenset(actual.sets), frozenset(desired.sets)
        )
        yield from _set_differences(
            f"nft {key} chain", frozenset(actual.chains), frozenset(desired.chains)
        )
        for name in desired.sets.keys() & actual.sets.keys():
            yield from _map_differences(
                f"nft {key} {name}:", actual.sets[name], desired.sets[name], names
            )
        for name in desired.chains.keys() & actual.chains.keys():
            if actual.chains[name] != desired.chains[name]:
                yield f"nft {key} chain {name}: rules were changed"
        for name in desired.hooks - actual.hooks:
            if name in actual.chains:
                yield f"nft {key} chain {name}: its hook was changed"


def _field_differences(actual: msgspec.Struct, desired: msgspec.Struct) -> str:
    pairs = zip(
        msgspec.structs.asdict(actual).items(), msgspec.structs.asdict(desired).items(), strict=True
    )
    return ", ".join(f"{k} is {a}, not {b}" for (k, a), (_, b) in pairs if a != b)


def _set_differences(kind: str, actual: frozenset[str], desired: frozenset[str]) -> Iterator[str]:
    yield from (f"{kind} {item} is missing" for item in sorted(desired - actual))
    yield from (f"{kind} {item} should not be there" for item in sorted(actual - desired))


def _map_differences(
    kind: str,
    actual: Mapping[str, str],
    desired: Mapping[str, str],
    names: Mapping[str, str],
    *,
    extra: bool = True,
) -> Iterator[str]:
    unwanted, wanted = diff(actual, desired)
    keys = sorted(wanted)
    for key in paced(keys):
        if key not in actual:
            yield f"{kind} {key}{_name_suffix(names, key)} is missing"
    for key in paced(sorted(unwanted)) if extra else ():
        yield f"{kind} {key}{_name_suffix(names, key)} should not be there"
    for key in paced(keys):
        if key in actual:
            yield (
                f"{kind} {key}{_name_suffix(names, key)} is {actual[key] or 'empty'}, not "
                f"{desired[key]}"
            )


def _name_suffix(names: Mapping[str, str], key: str) -> str:
    name = names.get(key.split(" ", maxsplit=1)[0].removesuffix("/32"), "") or names.get(key, "")
    return f" ({name})" if name else ""


def _names(plan: ForwardingPlan) -> dict[str, str]:
    """Whose an address, a port or a way back is."""
    tables, basis = plan.tables, plan.frame.basis
    first_rule = basis.host.first_rule if basis else FIRST_RULE
    names: dict[str, str] = {}
    for peer in tables.peers.values():
        node = f"node {peer.hostname or peer.addr}"
        names |= {vtep_mac(peer.number): node, node_address(peer.number): node}
        reply_label = f"replies by {node}"
        names |= {
            return_path_rule(first_rule, peer.number): reply_label,
            f"default table {FIRST_TABLE + peer.number}": reply_label,
        }
    for task in paced(tables.tasks.values()):
        kind = "container" if task.is_plain else "task"
        names |= {attachment.address: f"{kind} {task.name}" for attachment in task.attachments}
    for service in tables.services.values():
        names |= {
            attachment.address: f"service {service.name}" for attachment in service.attachments
        }
        names |= {
            f"{prefix}{port.protocol} . {port.published}": f"service {service.name}"
            for prefix in (f"{at} . " if at else "" for at in service.ipv4_addresses)
            for port in service.ports
        }
    names.pop("", None)
    return names
