"""Finds the rules of other programs' firewalls that refuse packets which this node needs.

A packet must pass every base chain of its hook, so our rules cannot override another firewall. A
chain is reported as blocking only if all its relevant rules are understood.
"""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.errors import ForwardingFailed
from swarmlet.model.diagnostics import FirewallBlock, TrafficKind
from swarmlet.model.json_types import Json
from swarmlet.model.tunnels import lane_ports
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.plan.constants import (
    ACCEPTED,
    BRIDGE_PREFIX,
    DEVICE,
    ENCRYPTED_DEVICE,
    LANE_DEVICES,
    TABLE,
)
from swarmlet.runtime.checkpoints import checkpoint
from swarmlet.runtime.pacing import compute

#: The name of the translated table, in the family ``ip``.
IPTABLES: Final = "iptables"


# --- iptables listing -----------------------------------------------------------------------------

# nft shows the extensions of iptables without their values, so the rules of ufw cannot be judged
# from its listing. This translation keeps what decides about a client's first packet to a TCP port.

_VERDICTS: Final = {"ACCEPT": "accept", "DROP": "drop", "REJECT": "drop", "RETURN": "return"}
_UNDECIDED: Final = frozenset({"", "LOG", "NFLOG", "MARK", "CONNMARK"})

#: Options that do not select packets.
_IGNORED: Final = frozenset(
    {"-m", "--comment", "--reject-with", "--log-prefix", "--log-level", "--limit-burst"}
)

_PORT: Final = {"payload": {"protocol": "tcp", "field": "dport"}}
_FIELDS: Final[dict[str, Json]] = {
    "-i": {"meta": {"key": "iifname"}},
    "-p": {"meta": {"key": "l4proto"}},
    "--dport": _PORT,
    "--dports": _PORT,
    "--ctstate": {"ct": {"key": "state"}},
    "--state": {"ct": {"key": "state"}},
    "--dst-type": {"meta": {"key": "dsttype"}},
    "--mark": {"ct": {"key": "mark"}},
}


def translate_listing(listing: str) -> list[Json]:
    """The chains and rules of a filter table as entries of nft's JSON. Raises ValueError."""
    lines = [words for words in map(shlex.split, listing.splitlines()) if len(words) > 1]
    chains = {words[1] for words in lines if words[0] == "-N"}
    entries: list[Json] = []
    for command, name, *rest in lines:
        place = {"family": "ip", "table": IPTABLES}
        if command == "-P" and name == "INPUT":
            base = {"type": "filter", "hook": "input", "policy": "".join(rest).lower()}
            entries.append({"chain": {**place, "name": name, **base}})
        elif command == "-A":
            entries.append({"rule": {**place, "chain": name, "expr": _statements(rest, chains)}})
    return entries


def _statements(words: Sequence[str], chains: set[str]) -> list[Json]:
    options = list(_options(words))
    jump, target = next(((o, value) for o, value, _ in options if o in {"-j", "-g"}), ("", ""))
    bans_some = any(option == "-s" and not negated for option, _, negated in options)
    if target in _UNDECIDED or (bans_some and _VERDICTS.get(target) == "drop"):
        return []  # a ban of some addresses, as by fail2ban, does not close a port
    matches = [
        {"match": _comparison(option, value, negated=negated)}
        for option, value, negated in options
        if option not in _IGNORED and option != jump
    ]
    if target in chains:
        return [*matches, {"goto" if jump == "-g" else "jump": {"target": target}}]
    return [*matches, {_VERDICTS.get(target, "xt"): None}]


def _options(words: Sequence[str]) -> Iterator[tuple[str, str, bool]]:
    """Yield each option of a rule, its first value, and whether ``!`` negates it."""
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if word.startswith("-") and before not in {"--comment", "--log-prefix"}:
            yield word, after, before == "!"


def _comparison(option: str, value: str, *, negated: bool) -> Json:
    items: list[Json] = value.split(",")
    if option in {"--dport", "--dports"}:
        ranges = (item.partition(":") for item in items)
        items = [{"range": [int(first), int(last or first)]} for first, _, last in ranges]
    elif option == "--mark":
        items = [int(value.partition("/")[0], 0)]
    elif option == "-i":
        items = [value.replace("+", "*")]
    else:
        items = [item.lower() for item in items]
    return {"op": "!=" if negated else "==", "left": _FIELDS.get(option), "right": items}


# --- rules --------------------------------------------------------------------------------------

_ACCEPT: Final = "accept"
_DROP: Final = "drop"
_CONTINUE: Final = "on"  # to the next rule, or back to the calling chain
_ANY: Final = frozenset({_ACCEPT, _DROP, _CONTINUE})

#: The kernel's limit for nested jumps (NFT_JUMP_STACK_SIZE).
_DEPTH: Final = 16

#: Statements without a verdict.
_NO_VERDICT: Final = frozenset({"counter", "log", "limit", "mangle", "notrack", "comment", "meta"})

_UFW: Final = "ufw-"

#: In samples, it stands for each of our bridges.
_ANY_BRIDGE: Final = f"{BRIDGE_PREFIX}any"

#: Entries are decoded one by one: our own table may have megabytes.
_LISTING: Final = msgspec.json.Decoder(dict[str, list[msgspec.Raw]])


class Packet(msgspec.Struct, frozen=True):
    """A sample packet at a netfilter hook. Fields that are not in ``fields`` are unknown."""

    traffic: TrafficKind
    hook: str
    fields: Mapping[str, str | int]


_NEW_CONNECTION: Final[dict[str, str | int]] = {
    "ct state": "new",
    "ct status": "",
    "meta nfproto": "ipv4",
}


def client_packet(port: int, interface: str) -> Packet:
    """A sample of a client's first packet to a TCP port of the host; ``interface`` may be ""."""
    fields: dict[str, str | int] = {**_NEW_CONNECTION, "meta l4proto": "tcp", "tcp dport": port}
    fields |= {"ct mark": 0, "meta dsttype": "local"}
    arrival = {"meta iifname": interface} if interface else {}
    return Packet(TrafficKind.CLIENTS, "input", {**fields, **arrival})


def required_packets(
    *, data_port: int, control_port: int, underlay: str, encrypted: bool = False
) -> list[Packet]:
    """Samples of the packets that a node must accept or forward, for ``encrypted`` networks too."""
    on_underlay = _NEW_CONNECTION | ({"meta iifname": underlay} if underlay else {})
    # Our own rules keep it out of connection tracking.
    tunnel: dict[str, str | int] = {
        **on_underlay,
        "ct state": "untracked",
        "meta l4proto": "udp",
        "udp dport": data_port,
    }
    samples = [
        Packet(TrafficKind.VXLAN, "input", tunnel),
        Packet(
            TrafficKind.CONTROL,
            "input",
            on_underlay | {"meta l4proto": "tcp", "tcp dport": control_port},
        ),
        *_task_packets(TrafficKind.TASKS, DEVICE),
        Packet(TrafficKind.NAMES, "input", _NEW_CONNECTION | _DNS_QUERY),
    ]
    if encrypted:
        samples += [
            Packet(
                TrafficKind.WIREGUARD,
                "input",
                on_underlay | {"meta l4proto": "udp", "udp dport": port},
            )
            for port in lane_ports(data_port)
        ]
        samples += [
            Packet(TrafficKind.ENCRYPTED, "input", tunnel | {"meta iifname": device})
            for device in LANE_DEVICES
        ]
        samples += _task_packets(TrafficKind.ENCRYPTED, ENCRYPTED_DEVICE)
    return samples


#: A DNS query to a bridge's address, which our own rules have marked as accepted.
_DNS_QUERY: Final[dict[str, str | int]] = {
    "ct mark": ACCEPTED,
    "meta iifname": _ANY_BRIDGE,
    "meta l4proto": "udp",
    "udp dport": 53,
}


#: A connection to a port that is hardly ever published: tasks need all ports, and an engine accepts
#: the published ones even in a network that it closes.
_TO_TASK: Final[dict[str, str | int]] = _NEW_CONNECTION | {
    "ct mark": ACCEPTED,
    "meta l4proto": "tcp",
    "tcp dport": 9,
}


def _task_packets(traffic: TrafficKind, device: str) -> Iterator[Packet]:
    """Sample packets in both directions between a bridge and a VXLAN device."""
    for inbound, outbound in ((device, _ANY_BRIDGE), (_ANY_BRIDGE, device)):
        interfaces: dict[str, str | int] = {"meta iifname": inbound, "meta oifname": outbound}
        yield Packet(traffic, "forward", _TO_TASK | interfaces)


class FirewallRuleset:
    """The parsed output of ``nft -j list ruleset``. Raises ValueError if it is invalid."""

    def __init__(self, document: bytes) -> None:
        self._rules: dict[tuple[str, str, str], list[Sequence[Json]]] = {}
        self._bases: dict[tuple[str, str, str], tuple[str, str]] = {}
        #: The verdicts of other programs' maps, by the name of a device.
        self._device_maps: dict[tuple[str, str, str], list[tuple[str, Json]]] = {}
        for text in _LISTING.decode(document)["nftables"]:
            checkpoint()
            self._add(msgspec.json.decode(text))

    def _add(self, entry: Json) -> None:
        if chain := entry.get("chain"):
            key = (chain["family"], chain["table"], chain["name"])
            self._rules.setdefault(key, [])
            if chain.get("type") == "filter":
                self._bases[key] = (chain["hook"], chain.get("policy", _ACCEPT))
        elif (rule := entry.get("rule")) and rule["table"] != TABLE:
            key = (rule["family"], rule["table"], rule["chain"])
            self._rules.setdefault(key, []).extend(self._without_device_map(rule))
        elif (found := entry.get("map")) and _is_device_map(found):
            key = (found["family"], found["table"], f"@{found['name']}")
            self._device_maps[key] = found.get("elem", [])

    def _without_device_map(self, rule: Json) -> list[Sequence[Json]]:
        """A rule's statements; for one that ends in a map of devices, one rule for each device."""
        match rule["expr"]:
            case [*before, {"vmap": {"key": field, "data": str(name)}}] if (
                key := (rule["family"], rule["table"], name)
            ) in self._device_maps:
                return [
                    [*before, {"match": {"op": "==", "left": field, "right": device}}, verdict]
                    for device, verdict in self._device_maps[key]
                ]
            case statements:
                return [statements]

    def _on_each_bridge(self, samples: Collection[Packet]) -> Iterator[Packet]:
        """Yield each sample packet, and a variant for each of our bridges in a device map.

        Another program's map may give one of these bridges a verdict of its own.
        """
        named = {device for verdicts in self._device_maps.values() for device, _ in verdicts}
        bridges = {_ANY_BRIDGE, *(name for name in named if name.startswith(BRIDGE_PREFIX))}
        for packet in samples:
            places = [field for field, value in packet.fields.items() if value == _ANY_BRIDGE]
            for bridge in bridges if places else (_ANY_BRIDGE,):
                yield replace(packet, fields={**packet.fields, **dict.fromkeys(places, bridge)})

    def use_iptables(self, listing: str) -> None:
        """Judge the filter table of iptables by ``iptables -S``. Raises ValueError."""
        for entry in translate_listing(listing):
            self._add(entry)
        if self._rules.get(("ip", IPTABLES, "INPUT")):  # else that table may be another program's
            self._bases.pop(("ip", "filter", "INPUT"), None)

    def blocking_chains(self, samples: Collection[Packet]) -> tuple[FirewallBlock, ...]:
        """The base chains that certainly drop one of the sample packets."""
        blocked = {
            FirewallBlock(chain=_chain_name(family, table, name), traffic=packet.traffic)
            for packet in self._on_each_bridge(samples)
            for (family, table, name), policy in self._base_chains_for(packet)
            if self._verdicts((family, table, name), policy, packet) == {_DROP}
        }
        return tuple(sorted(blocked, key=lambda r: (r.chain, r.traffic)))

    def suspect_chains(self, samples: Collection[Packet]) -> tuple[str, ...]:
        """The firewalls or chains that might drop one of the sample packets."""
        programs = {
            self._program(family, table) or _chain_name(family, table, name)
            for packet in samples
            for (family, table, name), policy in self._base_chains_for(packet)
            if _DROP in self._verdicts((family, table, name), policy, packet)
        }
        return tuple(sorted(programs))

    def _program(self, family: str, table: str) -> str:
        """The firewall that owns a table, or "" if it is not recognised."""
        is_ufw = any(k[:2] == (family, table) and k[2].startswith(_UFW) for k in self._rules)
        return "ufw" if is_ufw else table if table == "firewalld" else ""

    def _base_chains_for(self, packet: Packet) -> Iterator[tuple[tuple[str, str, str], str]]:
        for key, (hook, policy) in self._bases.items():
            family, table, _ = key
            if family in {"ip", "inet"} and table != TABLE and hook in {packet.hook, "prerouting"}:
                yield key, policy

    def _verdicts(self, key: tuple[str, str, str], policy: str, packet: Packet) -> set[str]:
        verdicts = self._chain(key, packet, _DEPTH)
        return (verdicts - {_CONTINUE}) | ({policy} if _CONTINUE in verdicts else set[str]())

    def _chain(self, key: tuple[str, str, str], packet: Packet, depth: int) -> set[str]:
        """All verdicts that a chain may give for a packet."""
        if depth == 0:
            return set(_ANY)
        outcomes: set[str] = set()
        for rule in self._rules.get(key, ()):
            matched, verdicts = self._rule(rule, key, packet, depth)
            if matched is False:
                continue
            if "return" in verdicts:
                verdicts = (verdicts - {"return"}) | {_CONTINUE}
                outcomes.add(_CONTINUE)
                if matched and verdicts == {_CONTINUE}:
                    return outcomes
            outcomes |= verdicts - {_CONTINUE}
            if matched and _CONTINUE not in verdicts:
                return outcomes
        return outcomes | {_CONTINUE}

    def _rule(
        self, rule: Sequence[Json], key: tuple[str, str, str], packet: Packet, depth: int
    ) -> tuple[bool | None, set[str]]:
        """Whether a rule matches (None if unknown), and its possible verdicts."""
        matched: bool | None = True
        for statement in rule:
            ((kind, body),) = statement.items()
            if kind == "match":
                holds = _holds(body, packet.fields)
                if holds is False:
                    return False, set()
                matched = matched if holds else None
            elif kind in {_ACCEPT, _DROP, "return"}:
                return matched, {kind}
            elif kind == "reject":
                return matched, {_DROP}
            elif kind in {"jump", "goto"}:
                target_verdicts = self._chain((*key[:2], body["target"]), packet, depth - 1)
                if kind == "goto" and _CONTINUE in target_verdicts:
                    target_verdicts = (target_verdicts - {_CONTINUE}) | {"return"}
                return matched, target_verdicts
            elif kind not in _NO_VERDICT:
                return None, set(_ANY)
        return matched, {_CONTINUE}


def _is_device_map(found: Json) -> bool:
    """Whether a listed map leads from plain names of devices to verdicts."""
    if found["table"] == TABLE or (found.get("type"), found.get("map")) != ("ifname", "verdict"):
        return False
    return all(isinstance(device, str) for device, _ in found.get("elem", ()))


def _chain_name(family: str, table: str, name: str) -> str:
    return f"{IPTABLES if table == IPTABLES else f'nft table {family} {table}'}, chain {name}"


def _holds(match: Json, fields: Mapping[str, str | int]) -> bool | None:
    """Whether a comparison is true, None where that is not known."""
    value = _value(match["left"], fields)
    if value is None:
        return None
    if match["op"] not in {"==", "in", "!="}:
        return None
    matched = value is not _OTHER and _contains(match["right"], value)
    return matched if matched is None or match["op"] != "!=" else not matched


#: A field that our packets do not have, such as an IPv6 address.
_OTHER: Final = object()


def _value(expression: Json, fields: Mapping[str, str | int]) -> object:
    match expression:
        case {"meta": {"key": key}}:
            return fields.get(f"meta {key}")
        case {"ct": {"key": key}}:
            return fields.get(f"ct {key}")
        case {"payload": {"protocol": protocol, "field": field}}:
            return _payload_field(protocol, field, fields)
        case {"&": [inner, int(mask)]}:
            value = _value(inner, fields)
            return value & mask if isinstance(value, int) else None
        case _:
            return None


def _payload_field(protocol: str, field: str, fields: Mapping[str, str | int]) -> object:
    if (protocol, field) == ("ip", "protocol"):
        return fields.get("meta l4proto")
    if protocol in {"tcp", "udp"} and fields.get("meta l4proto", protocol) == protocol:
        return fields.get(f"{protocol} {field}")
    return None if protocol in {"ip", "th"} else _OTHER


def _contains(right: Json, value: object) -> bool | None:
    match right:
        case {"set": list(items)} | list(items):
            matches = [_contains(item, value) for item in items]
            return True if True in matches else None if None in matches else False
        case {"range": [int(first), int(last)]}:
            return isinstance(value, int) and first <= value <= last
        case str() if right.startswith("@"):
            return None
        case str() if right.endswith("*"):
            return isinstance(value, str) and value.startswith(right[:-1])
        case str() | int():
            return bool(right == value)
        case _:
            return None


# --- this host ----------------------------------------------------------------------------------


async def read_ruleset(nft: Nft) -> FirewallRuleset:
    """The rules of all programs in nftables. Raises ForwardingFailed."""
    listing = await nft.list_json("ruleset") or b'{"nftables": []}'
    try:
        return await compute(lambda: FirewallRuleset(listing), is_long=True)
    except (ValueError, KeyError, TypeError) as exc:
        raise ForwardingFailed("nft", f"unexpected output: {exc!r}") from exc


async def find_firewall_blocks(
    nft: Nft, samples: Collection[Packet]
) -> tuple[tuple[FirewallBlock, ...], tuple[str, ...]]:
    """Other programs' chains that block ``samples``, and those that might block other nodes.

    Raises ForwardingFailed.
    """
    ruleset = await read_ruleset(nft)
    from_nodes = [p for p in samples if p.hook == "input" and p.traffic is not TrafficKind.NAMES]
    return ruleset.blocking_chains(samples), ruleset.suspect_chains(from_nodes)
