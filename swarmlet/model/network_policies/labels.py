"""The labels of a service's network policy (docs/policies.md).

``from`` and ``to`` are lists of rules such as ``api:5432,192.0.2.0/24,internet:443``.
"""

import enum
import ipaddress
import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.model.https.routes import has_routes
from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.naming import SIDECAR_LABEL
from swarmlet.model.networks import parse_range
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import ServiceSpec

#: The most rules of one label.
MAX_RULES: Final = 200

#: The value of a label without any rule.
NONE: Final = "none"

#: The addresses at which clouds serve a machine's settings and credentials.
METADATA_RANGES: Final = ("100.100.100.200/32", "168.63.129.16/32", "169.254.0.0/16")

_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_-]{0,62}")
_RULE: Final = re.compile(r"\[(.*)\](?::(.*))?|([^:]*):([^:]*)")
_PORTS: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp|sctp))?")


class PolicyPeer(enum.StrEnum):
    """The kind of peer that a rule allows. All but SERVICE and RANGE are keywords in labels."""

    SERVICE = "service"
    RANGE = "range"
    SERVICES = "services"
    OUTSIDE = "outside"
    INTERNET = "internet"
    NODES = "nodes"
    METADATA = "metadata"


_WORDS: Final = {peer.value: peer for peer in tuple(PolicyPeer)[2:]}


class PolicyRule(NamedTuple):
    """One rule of a policy. ``name`` is a service or IP range. No ``protocol`` means all ports."""

    peer: PolicyPeer
    name: str = ""
    protocol: str = ""
    first_port: int = 0
    last_port: int = 0

    @property
    def ports(self) -> str:
        """The port or the range of ports, such as ``8000-8099``."""
        first, last = self.first_port, self.last_port
        return str(first) if first == last else f"{first}-{last}"

    def has_port(self, protocol: str, port: int) -> bool:
        is_listed = self.protocol == protocol and self.first_port <= port <= self.last_port
        return is_listed or not self.protocol

    def __str__(self) -> str:
        peer = self.name or self.peer.value
        if not self.protocol:
            return peer
        ports = f"{self.ports}/{self.protocol}".removesuffix("/tcp")
        return f"[{peer}]:{ports}" if ":" in peer else f"{peer}:{ports}"


def parse_ports(text: str) -> tuple[str, int, int]:
    """Parse a port or a range into its protocol, first port and last port. Raises ValueError."""
    match = _PORTS.fullmatch(text)
    first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
    if match is None or not 1 <= first <= last <= 65_535:
        raise ValueError(f"{quote_input(text)} is not a port, such as 5432, 8000-8099 or 53/udp")
    return match[3] or "tcp", first, last


def _parse_rules(text: str, *, outgoing: bool) -> tuple[PolicyRule, ...]:
    entries = text.replace(",", " ").split()
    if entries == [NONE]:
        return ()
    if not entries:
        raise ValueError(f"services or ranges are wanted, such as api:5432, or {NONE} for nothing")
    if len(entries) > MAX_RULES:
        raise ValueError(f"at most {MAX_RULES} rules are possible, not {len(entries)}")
    if NONE in entries:
        raise ValueError(f"{NONE} cannot stand beside other rules")
    return tuple(dict.fromkeys(_parse_rule(entry, outgoing=outgoing) for entry in entries))


def _parse_rule(entry: str, *, outgoing: bool) -> PolicyRule:
    match = _RULE.fullmatch(entry)
    peer, ports = (match[1] or match[3] or "", match[2] or match[4]) if match else (entry, None)
    if peer in _WORDS:
        rule = PolicyRule(_WORDS[peer])
    elif _NAME.fullmatch(peer) and not peer.isdigit():
        rule = PolicyRule(PolicyPeer.SERVICE, peer)
    else:
        rule = PolicyRule(PolicyPeer.RANGE, _parse_peer_range(peer, outgoing=outgoing))
    if not outgoing and rule.peer in {PolicyPeer.NODES, PolicyPeer.METADATA}:
        raise ValueError(f"{peer} is only a destination; programs of the nodes may always connect")
    return rule if ports is None else PolicyRule(rule.peer, rule.name, *parse_ports(ports))


def _parse_peer_range(text: str, *, outgoing: bool) -> str:
    if re.fullmatch(r"[\w*.-]+\.[a-zA-Z][\w-]*\.?", text):
        raise ValueError(f"a policy cannot name the host {quote_input(text)}; write its addresses")
    network = parse_range(text, "nor a service; write api, api:5432 or 192.0.2.0/24:443")
    if not outgoing:
        return str(network)
    if isinstance(network, ipaddress.IPv6Network):
        raise ValueError(f"tasks have no IPv6, so they never reach {text}")  # noqa: TRY004
    if any(network.subnet_of(ipaddress.IPv4Network(other)) for other in METADATA_RANGES):
        raise ValueError(f"{text} is a cloud's metadata address; write metadata to allow it")
    return str(network)


FROM: Final = Label(
    "swarmlet.policy.from",
    partial(_parse_rules, outgoing=False),
    "--policy-from",
    "PEER[:PORT],...",
    "The only clients of the service: services, ranges, outside, internet or none.",
    is_list=True,
    since="0.3",
)
TO: Final = Label(
    "swarmlet.policy.to",
    partial(_parse_rules, outgoing=True),
    "--policy-to",
    "PEER[:PORT],...",
    "The only destinations of the service: services, ranges, internet, nodes or none.",
    is_list=True,
    since="0.3",
)
MODE: Final = Label(
    "swarmlet.policy.mode",
    one_of("enforce", "count"),
    "--policy-mode",
    "enforce|count",
    "With count, the connections that the policy forbids are only counted.",
    since="0.3",
)
HOST: Final = Label(
    "swarmlet.policy.host",
    one_of("open", "closed"),
    "--policy-host",
    "open|closed",
    "With closed, tasks reach neither programs of the nodes nor the metadata address.",
    since="0.3",
)

#: The value of ``HOST`` that a deployer's services get.
CLOSED: Final = "closed"


def closes_host(labels: Mapping[str, str]) -> bool:
    """Whether the labels block access to nodes and metadata addresses. A malformed value does."""
    return labels.get(HOST.name, "open") != "open"


def has_policy(labels: Mapping[str, str]) -> bool:
    return FROM.name in labels or TO.name in labels or closes_host(labels)


def needs_address(spec: ServiceSpec) -> bool:
    """Whether a service has a policy and names no network. Rules match overlay addresses only."""
    if SIDECAR_LABEL in spec.labels:
        return False  # it has those of its main task
    return has_policy(spec.labels) and not spec.effective_networks


def unenforceable(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The labels of a service's policy that the nodes cannot enforce, with the reasons."""
    if not has_policy(spec.labels):
        return
    name = next(label.name for label in (FROM, TO, HOST) if label.name in spec.labels)
    for network in spec.effective_networks:
        if network.target in {"host", "bridge"}:
            reason = f"a policy cannot hold in the network {network.target}"
            yield name, f"{reason}; use an overlay network, or name no network"
    for port in spec.ports if FROM.name in spec.labels else ():
        if port.publish_mode == "host" and not port.published_port:
            reason = f"cannot guard port {port.target_port} (mode host) at a random number"
            yield FROM.name, f"{reason}; give it a published port"
    for rule in TO.get(spec.labels, ()) if closes_host(spec.labels) else ():
        if rule.peer in {PolicyPeer.NODES, PolicyPeer.METADATA}:
            yield TO.name, f"{rule} contradicts {HOST.name}={CLOSED}; set that label to open"


def with_closed_host(spec: ServiceSpec) -> ServiceSpec:
    """The spec with ``policy.host=closed``, unless it has that label or it cannot be enforced."""
    closed = replace(spec, labels={HOST.name: CLOSED} | spec.labels)
    return spec if any(unenforceable(closed)) else closed


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    sources = FROM.read(spec.labels)
    if MODE.name in spec.labels and sources is None and TO.name not in spec.labels:
        yield MODE.name, f"has no effect without {FROM.name} or {TO.name}"
    peers = {rule.peer for rule in sources or ()} - {PolicyPeer.SERVICE, PolicyPeer.SERVICES}
    if sources is not None and not peers and (spec.ports or has_routes(spec)):
        reason = "no client from outside may use the published ports and routes"
        if MODE.read(spec.labels) == "count":
            reason += " once the policy is enforced"
        yield FROM.name, f"{reason}; add outside, or the clients' ranges"


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    yield from unenforceable(spec)
    for name, text in spec.task_template.container.labels.items():
        if has_policy({name: text}) and name not in spec.labels:
            yield (
                name,
                "has no effect on containers; set it on the service (--label, deploy.labels)",
            )


GROUP: Final = LabelGroup(
    (FROM, TO, MODE, HOST),
    problems=_problems,
    warnings=_warnings,
    applies=lambda spec: has_policy(spec.task_template.container.labels),
)
