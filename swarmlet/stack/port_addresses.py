"""Converts the addresses in a service's ``ports:`` to its publish labels. Pure."""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence

from swarmlet.model.json_types import Json
from swarmlet.model.publish_addresses import ADDRESS, ANY_IPV4, IPV6, parse_addresses
from swarmlet.stack.spec_parts import PortBinding


def _identity(index: int, binding: PortBinding) -> Hashable:
    """A key that is equal for duplicates of a published port, whatever their addresses."""
    return frozenset(binding.spec.items()) if binding.spec.get("PublishedPort") else index


def unique_ports(bindings: Sequence[PortBinding]) -> list[Json]:
    """Remove duplicate ports, and sort the rest by published port, as Docker's client does."""
    unique = {_identity(index, binding): binding.spec for index, binding in enumerate(bindings)}
    return sorted(unique.values(), key=lambda spec: spec.get("PublishedPort") or 0)


def address_labels(bindings: Sequence[PortBinding]) -> tuple[dict[str, str], str]:
    """Convert the host addresses in ``ports:`` to service labels; also return a warning or "".

    The labels can hold one IPv4 and one IPv6 address for all ports. If that is not enough, each
    port is published on all addresses, as in Docker; on IPv6 only if some port requests that.
    """
    by_port = defaultdict[Hashable, set[str]](set)
    for index, binding in enumerate(bindings):
        is_unlimited = binding.address == ANY_IPV4 and _is_host_mode(binding)
        by_port[_identity(index, binding)].add("" if is_unlimited else binding.address)
    choices = {
        frozenset(addresses - {ANY_IPV4} if "" in addresses else addresses)
        for addresses in by_port.values()
    }
    named = sorted({address for choice in choices for address in choice if address})
    if not named:
        return {}, ""
    is_ipv4 = all(address and ":" not in address for choice in choices for address in choice)
    fallback = {IPV6.name: "false"} if is_ipv4 else {}
    if is_ipv4 and named == [ANY_IPV4]:
        return fallback, ""
    text = ",".join(sorted(named, key=lambda address: ":" in address))
    is_engines = ":" in text and any(map(_is_host_mode, bindings))
    if choices == {frozenset(named)} and _is_valid(text) and not is_engines:
        return {ADDRESS.name: text}, ""
    return fallback, (
        f"all are published at every address, not only at {', '.join(named)}: "
        "all ports of a service share one IPv4 address and one IPv6 address, or name none"
    )


def labels_before_ipv6(labels: Mapping[str, str], written: Mapping[str, str]) -> dict[str, str]:
    """A service's labels without the IPv6 address of its ports, which versions before 0.3 refuse.

    ``written`` are the file's labels. An address in them stays, and the cluster may refuse it.
    """
    others = {name: value for name, value in labels.items() if name != ADDRESS.name}
    ipv4 = parse_addresses(labels[ADDRESS.name]).ipv4
    address = written.get(ADDRESS.name, "" if ipv4 == ANY_IPV4 else ipv4)
    return others | ({ADDRESS.name: address} if address else {IPV6.name: "false"})


def _is_host_mode(binding: PortBinding) -> bool:
    return bool(binding.spec.get("PublishMode") == "host")


def _is_valid(text: str) -> bool:
    try:
        parse_addresses(text)
    except ValueError:
        return False
    return True
