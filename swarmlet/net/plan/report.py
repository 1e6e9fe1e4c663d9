"""Formats a forwarding plan, and finds the kernel's drift from it. Pure."""

import functools
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.json_types import JsonObject
from swarmlet.model.networks import node_address
from swarmlet.net.plan.constants import FIRST_TABLE, vtep_mac
from swarmlet.net.plan.links import LinkState, Tunnel, destination_text
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.net.plan.revisions import diff
from swarmlet.net.plan.routing import return_path_rule
from swarmlet.net.plan.ruleset import ObservedTable, expected_listing
from swarmlet.runtime.checkpoints import paced

K = TypeVar("K")


class ObservedHost(msgspec.Struct, frozen=True):
    """The observed kernel state of the host. A missing table has no entry in ``rules``."""

    links: LinkState
    rules: dict[str, ObservedTable]
    bridges: frozenset[str]


class _SetJson(msgspec.Struct):
    kind: str
    items: dict[str, str]


def format_plan(plan: ForwardingPlan) -> str:
    """The whole plan as text: the same plan gives the same text."""
    return "\n".join(_dump(plan)) + "\n"


def plan_to_json(plan: ForwardingPlan) -> JsonObject:
    """The whole plan as JSON, without its records. Rules and routes are in their tools' syntax."""
    links = replace(
        plan.links,
        addresses=frozenset(map(str, plan.links.addresses)),
        **{name: _texts(getattr(plan.links, name)) for name in ("fdb", "neighbours", "rules")},
        routes=_texts(plan.links.routes, destination_text),
    )
    rules = {
        key: replace(
            table,
            sets={name: _SetJson(s.declaration, s.item_texts()) for name, s in table.sets.items()},
            chains={n: replace(c, rules=tuple(map(str, c.rules))) for n, c in table.chains.items()},
        )
        for key, table in plan.rules.items()
    }
    tables = ForwardingTables(me=plan.tables.me, data_port=plan.tables.data_port)
    stripped = replace(
        plan, links=links, rules=rules, tables=tables, base=None, parts=None, policies=None
    )
    document: JsonObject = msgspec.to_builtins(stripped, str_keys=True, order="deterministic")
    del document["base"], document["parts"], document["policies"], document["links"]["misplaced"]
    return document


def _texts(items: Mapping[K, object], key_text: Callable[[K], str] = str) -> dict[str, str]:
    value_text = functools.cache(str)  # many routes have the same next hop
    return {key_text(key): value_text(value) for key, value in paced(items.items())}


def find_drift(plan: ForwardingPlan, observed: ObservedHost) -> list[str]:
    def differences(names: Mapping[str, str]) -> Iterator[str]:
        yield from _missing_bridges(plan, observed)
        yield from _link_differences(plan.links, observed, names)
        yield from _rule_differences(plan, observed.rules, names)

    # Collecting the names is slow, so first check whether anything differs.
    return list(differences(_names(plan))) if any(differences({})) else []


def without_pending(
    plan: ForwardingPlan, bridges: AbstractSet[str], ports: AbstractSet[str]
) -> ForwardingPlan:
    """The plan without the bridges and ports that do not exist yet, or any more."""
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
    yield from (f"  left out: {problem}" for problem in plan.problems)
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
    yield from sorted(f"  address {address}" for address in links.addresses)
    for line, entries in (
        ("  fdb {} at {}", _texts(links.fdb)),
        ("  neighbour {} is {}", _texts(links.neighbours)),
        ("  rule {}: {}", _texts(links.rules)),
        ("  route {} {}", _texts(links.routes, destination_text)),
    ):
        yield from (line.format(k, v) + _name_suffix(names, k) for k, v in sorted(entries.items()))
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
            yield f"  {name} = {{ {', '.join(sorted(elements.element_texts()))} }}"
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
    yield from _map_differences("route", actual.routes, desired.routes, names, destination_text)
    # A setting that does not exist belongs to a missing device, which is reported already.
    keys = actual.sysctls.keys() & desired.sysctls.keys()
    current, planned = ({key: links.sysctls[key] for key in keys} for links in (actual, desired))
    yield from _map_differences("setting", current, planned, names)
    # Misplaced rules are not reported: engines before 28 move them for each new network.
    yield from _set_differences("accepting rule in iptables chain", actual.accept, desired.accept)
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
    """A tunnel's peers without their endpoints, which WireGuard updates by itself."""
    return {k: f"{p.address} keepalive {p.keepalive}" for k, p in tunnel.peers.items()}


def _rule_differences(
    plan: ForwardingPlan, listings: Mapping[str, ObservedTable], names: Mapping[str, str]
) -> Iterator[str]:
    for key, table in plan.rules.items():
        if key not in listings:
            yield f"nft table {table.ref} is missing"
            continue
        actual, desired = listings[key], expected_listing(table)
        yield from _set_differences(f"nft {key} set", actual.sets.keys(), desired.sets.keys())
        yield from _set_differences(f"nft {key} chain", actual.chains.keys(), desired.chains.keys())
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
    found, wanted = msgspec.structs.asdict(actual), msgspec.structs.asdict(desired)
    return ", ".join(f"{k} is {found[k]}, not {wanted[k]}" for k in found if found[k] != wanted[k])


def _set_differences(kind: str, actual: AbstractSet[K], desired: AbstractSet[K]) -> Iterator[str]:
    yield from (f"{kind} {item} is missing" for item in sorted(map(str, desired - actual)))
    yield from (f"{kind} {item} should not be there" for item in sorted(map(str, actual - desired)))


def _map_differences(
    kind: str,
    actual: Mapping[K, object],
    desired: Mapping[K, object],
    names: Mapping[str, str],
    key_text: Callable[[K], str] = str,
) -> Iterator[str]:
    def label(key: K) -> str:
        return f"{kind} {key_text(key)}{_name_suffix(names, key_text(key))}"

    extra, changed = (sorted(keys, key=key_text) for keys in diff(actual, desired))
    yield from (f"{label(key)} is missing" for key in paced(changed) if key not in actual)
    yield from (f"{label(key)} should not be there" for key in paced(extra))
    for key in paced(changed):
        if key in actual:
            yield f"{label(key)} is {str(actual[key]) or 'empty'}, not {desired[key]}"


def _name_suffix(names: Mapping[str, str], key: str) -> str:
    name = names.get(key.split(" ", maxsplit=1)[0].removesuffix("/32"), "") or names.get(key, "")
    return f" ({name})" if name else ""


def _names(plan: ForwardingPlan) -> dict[str, str]:
    """The node, task or service that each address, port and reply route belongs to."""
    tables, first_rule = plan.tables, plan.host.first_rule
    names: dict[str, str] = {}
    for peer in tables.peers.values():
        node = f"node {peer.hostname or peer.addr}"
        names |= {vtep_mac(peer.number): node, node_address(peer.number): node}
        reply_label = f"replies by {node}"
        names |= {
            str(return_path_rule(first_rule, peer.number)): reply_label,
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
            for group in service.port_groups
            for prefix in (f"{at} . " if at else "" for at in group.ipv4_addresses)
            for port in group.ports
        }
    names.pop("", None)
    return names
