"""Finds the connections that were refused before a change of a service, and that pass now."""

from collections.abc import Iterator, Sequence

from swarmlet.model.allowed_clients import ALLOW, allowed_ranges
from swarmlet.model.labels import Label
from swarmlet.model.loosening import Loosening, added_ranges, dropped, widened
from swarmlet.model.network_policies.decision import address_ranges
from swarmlet.model.network_policies.labels import (
    FROM,
    HOST,
    MODE,
    TO,
    PolicyPeer,
    PolicyRule,
    closes_host,
)
from swarmlet.model.paths import name_some
from swarmlet.model.publish_addresses import (
    ADDRESS,
    EVERYWHERE,
    PublishAddresses,
    publish_addresses,
)
from swarmlet.model.specs import PortConfig, ServiceSpec, stack_of


def loosened_policy(name: str, old: ServiceSpec, new: ServiceSpec) -> Iterator[Loosening]:
    """Yield the ways in which a service's new network policy allows more than the old one."""
    subject = f"service {name}"
    if closes_host(old.labels) and not closes_host(new.labels):
        yield dropped(subject, HOST.name)
    if MODE.read(old.labels) == "count":
        return  # its lists have refused nothing
    for label in (FROM, TO):
        if label.name not in old.labels:
            continue
        lost = dropped(subject, label.name)
        if label.name not in new.labels:
            yield lost
        elif MODE.read(new.labels) == "count":
            yield lost._replace(text=f"{lost.text}: the policy only counts")
        elif added := _added_rules(label, old, new):
            yield widened(subject, label.name, added)


def _added_rules(
    label: Label[tuple[PolicyRule, ...]], old: ServiceSpec, new: ServiceSpec
) -> list[str]:
    def short(rule: PolicyRule) -> PolicyRule:
        return rule._replace(name=rule.name.removeprefix(f"{stack_of(new)}_"))

    earlier = list(map(short, label.get(old.labels, ())))
    rules = label.get(new.labels, ())
    return [str(rule) for rule in rules if not _is_covered(short(rule), earlier)]


def _is_covered(rule: PolicyRule, earlier: Sequence[PolicyRule]) -> bool:
    if rule in earlier:
        return True
    ends = (rule.first_port, rule.last_port)
    fitting = [each for each in earlier if all(each.has_port(rule.protocol, end) for end in ends)]
    if ranges := address_ranges(rule):
        allowed = (str(network) for each in fitting for network in address_ranges(each))
        return not added_ranges(allowed, map(str, ranges))
    peers = {(each.peer, each.name) for each in fitting}
    if rule.peer is PolicyPeer.SERVICE and (PolicyPeer.SERVICES, "") in peers:
        return True
    return (rule.peer, rule.name) in peers


def loosened_ports(old: ServiceSpec, new: ServiceSpec) -> Iterator[Loosening]:
    """Find the published ports that a change opens at more addresses or to more clients.

    Ports are also matched by their target, since the published number may change.
    """
    if ALLOW.name not in old.labels and ADDRESS.name not in old.labels:
        return
    by_number = {(port.key, port.target_key): port for port in old.ports}
    by_target = {port.target_key: port for port in old.ports}
    for port in new.ports:
        earlier = by_number.get((port.key, port.target_key)) or by_target.get(port.target_key)
        if earlier is None:
            continue
        number = f"{port.published_port or port.target_port}/{port.key[0]}".removesuffix("/tcp")
        subject = f"port {number} of {new.name}"
        was_at = publish_addresses(old.labels, earlier.key)
        if _is_bound(was_at) and not _is_bound(publish_addresses(new.labels, port.key)):
            text = f"{subject} is published at every address, not only at {name_some(was_at.shown)}"
            yield Loosening(subject, ADDRESS.name, text)
        before = allowed_ranges(old.labels, *earlier.key)
        after = allowed_ranges(new.labels, *port.key)
        if before is None or before == after:
            continue
        if after is None:
            yield dropped(subject, ALLOW.name)
        elif added := added_ranges(before, after):
            yield widened(subject, ALLOW.name, added)


def is_open_to_all(spec: ServiceSpec, port: PortConfig) -> bool:
    """Whether a published port has no address of its own, no allowed clients and no policy."""
    return (
        not _is_bound(publish_addresses(spec.labels, port.key))
        and allowed_ranges(spec.labels, *port.key) is None
        and FROM.name not in spec.labels
    )


def _is_bound(addresses: PublishAddresses) -> bool:
    """Whether a port is published, but only at single addresses such as 127.0.0.1."""
    return any(addresses) and set(addresses).isdisjoint(EVERYWHERE)
