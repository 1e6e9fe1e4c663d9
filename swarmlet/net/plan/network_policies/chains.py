"""The chains of network policies. They refer to sets of addresses, so tasks do not change them.

Rules match the addresses of the tracked connection, not of the packet. So they judge packets
in both directions, and a tightened policy needs no list of connections. A chain returns for what
it allows, and marks everything else as ``REFUSED``.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.model.forwarding import PublishedPort, ServiceRecord
from swarmlet.model.https.routes import PROXY_PORTS
from swarmlet.model.network_policies.decision import (
    NODE,
    UNNAMED,
    Party,
    PartyKind,
    PolicySide,
    address_ranges,
    decide,
)
from swarmlet.model.network_policies.labels import METADATA_RANGES, PolicyPeer, PolicyRule
from swarmlet.model.networks import NODE_POOL, is_address
from swarmlet.model.publish_addresses import ANY_IPV6
from swarmlet.net.plan.constants import COUNTING, PROTOCOL_NUMBERS, REFUSED
from swarmlet.net.plan.filtering import REFUSE
from swarmlet.net.plan.ruleset import Goto, NftChain, NftSet, NftType, SetOption

#: The chain that judges a connection's first packet, before its destination is translated.
FIRST_PACKET: Final = "policy_first"

#: Maps from the addresses of tasks to the chains of their services: of a client's destinations
#: other than nodes, of its destinations on nodes, and of a server's clients.
TO_MAP: Final = "policy_to"
TO_NODE_MAP: Final = "policy_to_node"
FROM_MAP: Final = "policy_from"

#: The known addresses of all nodes, and those of the nodes that enforce policies.
NODES_SET: Final = "policy_nodes"
ENFORCERS_SET: Final = "policy_enforcers"

#: Begins the name of each chain that counts refusals, and of its set of their peers and ports.
COUNTER_PREFIX: Final = "refused_"

_CLIENT: Final = "ct original ip saddr"
_SERVER: Final = "ct original ip daddr"
_SERVER_PORT: Final = "ct original proto-dst"
_TASK_PORT: Final = "ct reply proto-src"
_IS_REFUSED: Final = f"meta mark and {REFUSED:#x} != 0"
_IS_COUNTING: Final = f"meta mark and {COUNTING:#x} != 0"
_DNS: Final = "ip daddr @gateways meta l4proto { tcp, udp } th dport 53"
_PROXY: Final = f"ct protocol tcp {_SERVER_PORT} {{ {', '.join(map(str, PROXY_PORTS))} }}"
_FROM_CONTAINER: Final = f"{_CLIENT} @overlay"
_UNTRACKED: Final = "ct state invalid meta l4proto != tcp"


class PolicyInputs(NamedTuple):
    """What the chains depend on.

    ``services`` have a policy, a port or a route. ``local`` are those of them that have a port in
    mode host and a task on this node. ``older`` are the numbers of nodes that enforce no policy.
    """

    services: tuple[ServiceRecord, ...]
    local: frozenset[str]
    older: tuple[int, ...]
    has_proxy: bool


class PolicyChains(NamedTuple):
    """The chains of both address families, and the sets that do not depend on tasks.

    ``named`` has the set of each service that rules match, by the service's name.
    """

    chains: dict[str, NftChain]
    ipv6_chains: dict[str, NftChain]
    sets: dict[str, NftSet]
    named: dict[str, str]


class _Entrance(NamedTuple):
    """A service's published port. ``where`` is the nft match for the nodes that publish it.

    ``ipv6_address`` is where it takes IPv6 clients; "" if it takes none.
    """

    service: ServiceRecord
    port: PublishedPort
    where: str
    ipv6_address: str


def service_chain(kind: str, service_id: str) -> str:
    return f"{kind}_{service_id}"


def counter_name(service: ServiceRecord, side: PolicySide) -> str:
    """The chain and the set that count the refusals of one side. A new policy has a new name."""
    return f"{COUNTER_PREFIX}{service.id}_{side}_{_digest(repr(service.policy))}"


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


class ChainBuilder:
    def __init__(self, inputs: PolicyInputs) -> None:
        self._inputs = inputs
        self._entrances = [e for s in inputs.services for e in _entrances(s, inputs.local)]
        self._routed = [service for service in inputs.services if service.routes]
        self._result = PolicyChains({}, {}, {}, {})

    def build(self) -> PolicyChains:
        for service in self._inputs.services:
            policy = service.policy
            if policy and (policy.destinations is not None or policy.closes_host):
                self._add(service_chain(TO_MAP, service.id), self._to_rules(service))
                self._add(service_chain(TO_NODE_MAP, service.id), self._to_node_rules(service))
            if policy and policy.sources is not None:
                rules = (*self._trusted_clients(), *self._from_rules(service))
                self._add(service_chain(FROM_MAP, service.id), rules)
        self._add_entrances()
        self._add_proxy()
        self._add_ipv6()
        self._result.chains.update(_COMMON_CHAINS)
        self._add_forward()
        return self._result

    def _add_forward(self) -> None:
        """Add the chain for forwarded packets. It judges an open TCP connection once a second.

        The cache is named after all rules, so changed rules begin with an empty one.
        """
        cache = f"allowed_{_digest(repr(self._result.chains))}"
        types = (NftType.ADDRESS, NftType.ADDRESS, NftType.PORT, NftType.PORT)
        self._result.sets[cache] = NftSet(types, {}, option=SetOption.CACHE)
        ends = "ip saddr . ip daddr . tcp sport . tcp dport"
        self._result.chains["policy_forward"] = NftChain(
            (
                f"ct state established {ends} @{cache} accept",
                "jump policy_judge",
                f"{_UNTRACKED} jump policy_stray",
                f"{_IS_REFUSED} goto policy_refuse",
                f"ct state established add @{cache} {{ {ends} }}",
            ),
            "type filter hook forward priority filter - 6",
        )

    def _add(self, name: str, rules: Iterable[str]) -> None:
        self._result.chains[name] = NftChain(tuple(rules))

    def _set_of(self, service_name: str) -> str:
        return "@" + self._result.named.setdefault(service_name, f"named_{_digest(service_name)}")

    def _refusal(self, service: ServiceRecord, side: PolicySide) -> str:
        """The verdict that counts and refuses a connection."""
        name = counter_name(service, side)
        peer = "ip saddr" if side is PolicySide.FROM else "ip daddr"
        is_enforced = _is_enforced(service, side)
        # A connection that passes is counted only by the first node on its way.
        counted = _IS_COUNTING if is_enforced else f"{_IS_COUNTING} ct original zone 0"
        key = f"{peer} . meta l4proto . th dport"
        rules = [
            f"{counted} counter",
            f"{counted} meta l4proto {{ tcp, udp, sctp }} add @{name} {{ {key} counter }}",
        ]
        self._add(name, [*rules, f"meta mark set meta mark or {REFUSED:#x}"][: 2 + is_enforced])
        types = (NftType.ADDRESS, NftType.PROTOCOL, NftType.PORT)
        self._result.sets[name] = NftSet(types, {}, option=SetOption.SAMPLE)
        return f"goto {name}"

    # --- destinations ---------------------------------------------------------------------------

    def _to_rules(self, service: ServiceRecord) -> Iterator[str]:
        """The rules for a service's connections to containers and to the outside."""
        assert service.policy
        if service.policy.closes_host:
            refusal = self._refusal(service, PolicySide.HOST)
            yield f"{_SERVER} {_literal(METADATA_RANGES)} {refusal}"
        if (rules := service.policy.destinations) is None:
            return
        source = Party.of(service)
        for address, target in self._containers(_SERVER, rules):
            (check,) = decide(source, target).checks
            yield from _allow(address, check.rules, _SERVER_PORT)
        yield from _allow_ranges(_SERVER, rules, _SERVER_PORT)
        yield self._refusal(service, PolicySide.TO)

    def _containers(self, field: str, rules: Iterable[PolicyRule]) -> Iterator[tuple[str, Party]]:
        """An nft match and its party for any container, then for each service in the rules."""
        yield f"{field} @overlay", UNNAMED
        for name in dict.fromkeys(r.name for r in rules if r.peer is PolicyPeer.SERVICE):
            yield f"{field} {self._set_of(name)}", Party(PartyKind.CONTAINER, name)

    def _to_node_rules(self, service: ServiceRecord) -> Iterator[str]:
        """The rules for a service's connections to nodes: to their ports, proxy and programs."""
        source = Party.of(service)

        def allows(target: ServiceRecord, protocol: str, port: int) -> bool:
            return not decide(source, Party(PartyKind.CONTAINER, target.name)).failed(
                protocol, port
            )

        # Services in mode host can share a port, so refusals come first.
        ports = defaultdict[tuple[bool, str], set[int]](set)
        for target, port, where, _ in self._entrances:
            is_allowed = allows(target, port.protocol, port.target)
            ports[is_allowed, f"{where}ct protocol {port.protocol}"].add(port.published)
        for (is_allowed, match), numbers in sorted(ports.items()):
            verdict = "return" if is_allowed else self._refusal(service, PolicySide.TO)
            yield f"{match} {_SERVER_PORT} {_literal(sorted(numbers))} {verdict}"
        routes = [
            allows(s, "tcp", r.port or r.guarded_port) for s in self._routed for r in s.routes
        ]
        if routes and all(routes):
            yield f"{_PROXY} return"
        elif routes:
            if any(routes) and self._inputs.has_proxy:
                to_own_proxy = (_IS_COUNTING, "ct status dnat", "fib daddr type local")
                yield from (f"{_PROXY} {match} return" for match in to_own_proxy)
            yield f"{_PROXY} {self._refusal(service, PolicySide.TO)}"
        check = decide(source, NODE).checks[0]
        yield from _allow("", check.rules, _SERVER_PORT)
        yield self._refusal(service, check.side)

    # --- clients --------------------------------------------------------------------------------

    def _trusted_clients(self) -> Iterator[str]:
        """Rules that admit nodes' own processes, and clients that only their node can identify."""
        from_enforcer = f"ct original zone != {_literal((0, *self._inputs.older))}"
        yield f"{from_enforcer} {_CLIENT} {NODE_POOL} return"
        yield f"{from_enforcer} {_FROM_CONTAINER} {_CLIENT} . ct reply ip saddr != @pairs return"

    def _from_rules(self, service: ServiceRecord, port: PublishedPort | None = None) -> list[str]:
        """The rules for a service's clients; with ``port``, for those of that published port."""
        assert service.policy
        rules, target = service.policy.sources or (), Party.of(service)
        refusal = self._refusal(service, PolicySide.FROM)
        lines = [f"{_CLIENT} @{ENFORCERS_SET} {_SERVER} @{NODES_SET} return"]
        for address, source in self._containers(_CLIENT, rules):
            (check,) = decide(source, target).checks
            lines += _allow(address, _at_port(check.rules, port), _TASK_PORT)
        # Any container of an older node may be behind its addresses.
        lines += [f"{_CLIENT} @{NODES_SET} {_CLIENT} != @{ENFORCERS_SET} {refusal}"]
        return [*lines, *_allow_ranges(_CLIENT, _at_port(rules, port), _TASK_PORT), refusal]

    def _add_entrances(self) -> None:
        """Add the chains for published ports whose connections are not yet redirected to a task."""
        # A client that has come through the overlay was judged by its node.
        trusted = f"ct original zone != {_literal((0, *self._inputs.older))} return"
        jumps = defaultdict[tuple[str, int], list[str]](list)
        for index, (service, port, where, _) in enumerate(self._entrances):
            if service.policy and service.policy.sources is not None:
                name = f"{service_chain(FROM_MAP, service.id)}_{index}"
                self._add(name, (trusted, *self._from_rules(service, port)))
                jumps[port.protocol, port.published].append(f"{where}jump {name}")
        chains = {key: Goto("policy_port_{}_{}".format(*key)) for key in jumps}
        for key, chain in chains.items():
            self._add(chain.chain, jumps[key])
        types = (NftType.PROTOCOL, NftType.PORT)
        self._result.sets["policy_ports"] = NftSet(types, chains, NftType.VERDICT)

    # --- routes ---------------------------------------------------------------------------------

    def _add_proxy(self) -> None:
        """Add the chains that redirect containers to the local proxy, which can identify them."""
        guarded = [s for s in self._routed if s.policy and s.policy.sources is not None]
        limited = [s for s in self._inputs.services if s.policy and s.policy.destinations]
        published = {e.port.published for e in self._entrances if e.port.protocol == "tcp"}
        redirects: list[str] = []
        if self._routed and self._inputs.has_proxy and published.isdisjoint(PROXY_PORTS):
            clients = [""] if guarded else [f"ip saddr {self._set_of(s.name)} " for s in limited]
            redirects += (f"{match}redirect" for match in clients)
        self._add("policy_proxy", redirects)
        # A connection that is older than the redirection looks like one of this node's programs.
        is_old = f"{_PROXY} ct direction original fib daddr type != local"
        refusals = (f"{_IS_COUNTING} return", f"{is_old} meta mark set meta mark or {REFUSED:#x}")
        refuses = redirects and any(_is_enforced(service, PolicySide.FROM) for service in guarded)
        self._add("policy_old_proxy", refusals if refuses else ())

    # --- IPv6 -----------------------------------------------------------------------------------

    def _add_ipv6(self) -> None:
        """Add the chains for IPv6 clients, which the relay or the engine passes on as the node."""
        jumps: list[str] = []
        chains = self._result.ipv6_chains
        for index, (service, port, _, address) in enumerate(self._entrances):
            is_host_port = port in service.host_ports
            is_open = service.id in self._inputs.local if is_host_port else bool(address)
            if not is_open or not service.policy or service.policy.sources is None:
                continue
            counter = counter_name(service, PolicySide.FROM)
            name = f"port_{index}"
            refusal = ["goto refuse"] if _is_enforced(service, PolicySide.FROM) else []
            chains[counter] = NftChain(("ct status and confirmed == 0 counter", *refusal))
            ranges = _ranges(_at_port(service.policy.sources, port), version=6)
            allowed = (f"ip6 saddr {_literal(texts)} return" for texts in ranges.values())
            chains[name] = NftChain((*allowed, f"goto {counter}"))
            where = "" if address == ANY_IPV6 else f"ip6 daddr {address} "
            jumps.append(f"{where}{port.protocol} dport {port.published} jump {name}")
        if jumps:
            chains["refuse"] = REFUSE
            chains["input"] = NftChain(
                ('iifname "lo" accept', "ct direction reply accept", *jumps),
                "type filter hook input priority filter - 6",
            )


def _entrances(service: ServiceRecord, local: frozenset[str]) -> Iterator[_Entrance]:
    for group in service.port_groups:
        address = group.publish_address
        where = f"{_SERVER} {address} " if address else ""
        for port in group.ports if not address or is_address(address) else ():
            if port.protocol in PROTOCOL_NUMBERS:
                yield _Entrance(service, port, where, group.ipv6_listen_address)
    for port in service.host_ports:
        if port.protocol in PROTOCOL_NUMBERS:
            where = "" if service.id in local else "fib daddr type != local "
            yield _Entrance(service, port, where, ANY_IPV6)


def _is_enforced(service: ServiceRecord, side: PolicySide) -> bool:
    return side is PolicySide.HOST or not (service.policy and service.policy.counts_only)


def _literal(items: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, items))} }}"


def _at_port(rules: Sequence[PolicyRule], port: PublishedPort | None) -> Sequence[PolicyRule]:
    """The rules that allow a published port's target port, with their port lists removed."""
    if port is None:
        return rules
    return [PolicyRule(r.peer, r.name) for r in rules if r.has_port(port.protocol, port.target)]


def _port_match(rule: PolicyRule, field: str) -> str:
    if not rule.protocol:
        return ""
    # Only known protocols reach the text of a rule.
    return f"ct protocol {PROTOCOL_NUMBERS.get(rule.protocol, 0)} {field} {rule.ports} "


def _allow(match: str, rules: Iterable[PolicyRule], port_field: str) -> Iterator[str]:
    for ports in dict.fromkeys(_port_match(rule, port_field) for rule in rules):
        yield f"{match} {ports}return".lstrip()


def _ranges(rules: Iterable[PolicyRule], *, version: int) -> dict[PolicyRule, list[str]]:
    ranges = {r: [str(n) for n in address_ranges(r) if n.version == version] for r in rules}
    return {rule: texts for rule, texts in ranges.items() if texts}


def _allow_ranges(field: str, rules: Iterable[PolicyRule], port_field: str) -> Iterator[str]:
    for rule, texts in _ranges(rules, version=4).items():
        yield from _allow(f"{field} != @overlay {field} {_literal(texts)}", (rule,), port_field)


_COMMON_CHAINS: Final = {
    # A refused connection keeps its destination, so it wakes no service. With
    # bridge-nf-call-iptables, the kernel would also refuse a redirected one from the wrong address.
    FIRST_PACKET: NftChain(
        (
            f"{_DNS} return",
            f"meta mark set meta mark or {COUNTING:#x}",
            "jump policy_first_judge",
            f"meta mark set meta mark and {0xFFFF_FFFF ^ COUNTING:#x}",
            f"{_IS_REFUSED} dnat to ip daddr",
            f"{_PROXY} ip daddr @{NODES_SET} fib daddr type != local jump policy_proxy",
        )
    ),
    "policy_first_judge": NftChain(("fib daddr type local goto policy_node", "goto policy_judge")),
    "policy_judge": NftChain(
        (
            f"{_SERVER} @{NODES_SET} goto policy_node",
            f"ct status dnat {_SERVER} != @overlay goto policy_node",
            "jump policy_client",
            f"ct reply ip saddr vmap @{FROM_MAP}",
        )
    ),
    "policy_client": NftChain((f"{_CLIENT} vmap @{TO_MAP}",)),
    "policy_node": NftChain(
        (
            "jump policy_node_client",
            f"ct status dnat ct reply ip saddr vmap @{FROM_MAP}",
            "ct status dnat return",
            f"meta l4proto {{ tcp, udp, sctp }} ct protocol . {_SERVER_PORT} vmap @policy_ports",
            "goto policy_old_proxy",
        )
    ),
    "policy_node_client": NftChain((f"{_CLIENT} vmap @{TO_NODE_MAP}",)),
    # Packets that belong to no connection match no rule that allows anything.
    "policy_stray": NftChain(("jump policy_stray_client", f"ip daddr vmap @{FROM_MAP}")),
    "policy_stray_client": NftChain((f"ip saddr vmap @{TO_NODE_MAP}",)),
    # Resets and ICMP errors pass, because they carry the refusals of other nodes.
    "policy_refuse": NftChain(
        (
            *("ct state invalid drop", "ct state related accept", "tcp flags rst accept"),
            f"meta l4proto tcp ct mark set ct mark or {REFUSED:#x}",
            "goto refuse",
        )
    ),
    "policy_input": NftChain(
        (
            "ct direction reply accept",
            'ct direction original iifname != "lo" jump policy_input_judge',
            f"{_UNTRACKED} jump policy_stray",
            f"{_IS_REFUSED} goto policy_refuse",
        ),
        "type filter hook input priority filter - 7",
    ),
    "policy_input_judge": NftChain((f"{_DNS} return", "goto policy_node")),
}
