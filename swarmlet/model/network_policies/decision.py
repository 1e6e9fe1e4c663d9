"""Decides whether a connection is allowed.

``network why``, the kernel's rules and the proxy's rules all follow :func:`decide`.
"""

import enum
import functools
import ipaddress
from collections.abc import Iterable
from typing import Final, NamedTuple

from swarmlet.model.forwarding import NetworkPolicy, ServiceRecord
from swarmlet.model.network_policies.labels import METADATA_RANGES, PolicyPeer, PolicyRule
from swarmlet.model.networks import AddressRange

_METADATA: Final = tuple(map(ipaddress.ip_network, METADATA_RANGES))
_EVERYTHING: Final = tuple(map(ipaddress.ip_network, ("0.0.0.0/0", "::/0")))
_GLOBAL: Final = tuple(map(ipaddress.ip_network, ("0.0.0.0/0", "2000::/3")))

#: Private, shared, loopback, protocol, benchmark, multicast and reserved addresses.
_NOT_INTERNET: Final = tuple(
    ipaddress.ip_network(text)
    for text in (
        *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12"),
        *("192.0.0.0/24", "192.168.0.0/16", "198.18.0.0/15", "224.0.0.0/3"),
    )
)


class PartyKind(enum.Enum):
    CONTAINER = enum.auto()
    NODE = enum.auto()
    ADDRESS = enum.auto()


class Party(NamedTuple):
    """One end of a connection. ``name`` is a container's service, or an address outside."""

    kind: PartyKind
    name: str = ""
    policy: NetworkPolicy | None = None

    @classmethod
    def of(cls, service: ServiceRecord) -> "Party":
        return cls(PartyKind.CONTAINER, service.name, service.policy)


#: A container in an overlay network that no rule names, and a program of a node.
UNNAMED: Final = Party(PartyKind.CONTAINER)
NODE: Final = Party(PartyKind.NODE)


class PolicySide(enum.StrEnum):
    """One of the three parts of a network policy. The value is the suffix of its label."""

    HOST = "host"
    TO = "to"
    FROM = "from"


class PolicyCheck(NamedTuple):
    """A part of a policy that a connection must pass, with its rules that match the peer."""

    side: PolicySide
    rules: tuple[PolicyRule, ...]
    is_enforced: bool

    def allowing(self, protocol: str, port: int) -> PolicyRule | None:
        return next((rule for rule in self.rules if rule.has_port(protocol, port)), None)


class PolicyVerdict(NamedTuple):
    """The policy checks that apply between two parties. With no checks, everything is allowed."""

    checks: tuple[PolicyCheck, ...]

    def failed(self, protocol: str, port: int) -> list[PolicyCheck]:
        """The checks that do not allow a port, including unenforced ones (mode ``count``)."""
        return [check for check in self.checks if not check.allowing(protocol, port)]

    def allows(self, protocol: str, port: int) -> bool:
        return not any(check.is_enforced for check in self.failed(protocol, port))


def decide(source: Party, target: Party) -> PolicyVerdict:
    checks: list[PolicyCheck] = []
    if policy := source.policy:
        if policy.closes_host and (target.kind is PartyKind.NODE or _is_in(target, _METADATA)):
            checks.append(PolicyCheck(PolicySide.HOST, (), is_enforced=True))
        if policy.destinations is not None:
            rules = _covering(policy.destinations, target)
            checks.append(PolicyCheck(PolicySide.TO, rules, not policy.counts_only))
    policy = target.policy
    if policy and policy.sources is not None and source.kind is not PartyKind.NODE:
        rules = _covering(policy.sources, source)
        checks.append(PolicyCheck(PolicySide.FROM, rules, not policy.counts_only))
    return PolicyVerdict(tuple(checks))


def _covering(rules: Iterable[PolicyRule], party: Party) -> tuple[PolicyRule, ...]:
    match party.kind:
        case PartyKind.CONTAINER:
            peers = {(PolicyPeer.SERVICE, party.name), (PolicyPeer.SERVICES, "")}
            return tuple(rule for rule in rules if (rule.peer, rule.name) in peers)
        case PartyKind.NODE:
            return tuple(rule for rule in rules if rule.peer is PolicyPeer.NODES)
        case PartyKind.ADDRESS:
            return tuple(rule for rule in rules if _is_in(party, address_ranges(rule)))


def _is_in(party: Party, ranges: Iterable[AddressRange]) -> bool:
    if party.kind is not PartyKind.ADDRESS:
        return False
    address = ipaddress.ip_address(party.name)
    return any(address in network for network in ranges)


@functools.lru_cache(maxsize=1024)
def address_ranges(rule: PolicyRule) -> tuple[AddressRange, ...]:
    """The external addresses that a rule covers. Only ``metadata`` covers metadata addresses."""
    match rule.peer:
        case PolicyPeer.METADATA:
            return _METADATA
        case PolicyPeer.RANGE:
            return _without((ipaddress.ip_network(rule.name),), _METADATA)
        case PolicyPeer.OUTSIDE:
            return _without(_EVERYTHING, _METADATA)
        case PolicyPeer.INTERNET:
            return _without(_GLOBAL, (*_NOT_INTERNET, *_METADATA))
        case _:
            return ()


def _without(
    ranges: Iterable[AddressRange], holes: Iterable[AddressRange]
) -> tuple[AddressRange, ...]:
    remaining = list(ranges)
    for hole in holes:
        remaining = [part for network in remaining for part in _exclude(network, hole)]
    return tuple(sorted(remaining, key=lambda n: (n.version, int(n.network_address))))


def _exclude(network: AddressRange, hole: AddressRange) -> Iterable[AddressRange]:
    if not isinstance(network, ipaddress.IPv4Network) or not network.overlaps(hole):
        return (network,)
    assert isinstance(hole, ipaddress.IPv4Network)
    return network.address_exclude(hole) if hole.subnet_of(network) else ()
