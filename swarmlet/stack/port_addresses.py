"""Converts the addresses in a service's ``ports:`` to its publish labels. Pure."""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from swarmlet.model.json_types import Json
from swarmlet.model.publish_addresses import (
    ADDRESS,
    ANY_IPV4,
    EVERYWHERE,
    IPV6,
    names_single_ports,
    parse_addresses,
)
from swarmlet.stack.spec_parts import PortBinding

_UNLIMITED: Final[tuple[str, ...]] = ()
_ONLY_IPV4: Final = (ANY_IPV4,)


class _AddressedPort(NamedTuple):
    spec: Json
    addresses: tuple[str, ...]


def _identity(index: int, binding: PortBinding) -> Hashable:
    """A key that is equal for duplicates of a published port, whatever their addresses."""
    return frozenset(binding.spec.items()) if binding.spec.get("PublishedPort") else index


def unique_ports(bindings: Sequence[PortBinding]) -> list[Json]:
    """Remove duplicate ports, and sort the rest by published port, as Docker's client does."""
    unique = {_identity(index, binding): binding.spec for index, binding in enumerate(bindings)}
    return sorted(unique.values(), key=lambda spec: spec.get("PublishedPort") or 0)


def address_labels(
    bindings: Sequence[PortBinding], written: str = ""
) -> tuple[dict[str, str], str]:
    """Convert the host addresses in ``ports:`` to service labels; also return a warning or "".

    ``written`` is the file's own address label, which holds for the ports that name no address.
    Raises ValueError for addresses that no label can express: the port would be open to all.
    """
    ports = _with_addresses(bindings)
    choices = {port.addresses for port in ports}
    if choices <= {_UNLIMITED}:
        return {}, ""
    if choices == {_ONLY_IPV4}:
        return {IPV6.name: "false"}, ""
    if choices == {_UNLIMITED, _ONLY_IPV4}:
        return {}, f"the ports at {ANY_IPV4} serve IPv6 clients too, as the service's others do"
    if len(choices) == 1 or not written:
        usual = _usual_addresses(ports)
        entries = list(usual)
    else:
        usual = _UNLIMITED
        entries = [written]
    for port in ports:
        if port.addresses != usual:
            entries += _own_entries(port)
    return {ADDRESS.name: ",".join(entries)}, ""


def _with_addresses(bindings: Sequence[PortBinding]) -> list[_AddressedPort]:
    """Merge the bindings of each port into one with all addresses. Raises ValueError."""
    by_port = defaultdict[Hashable, list[PortBinding]](list)
    for index, binding in enumerate(bindings):
        by_port[_identity(index, binding)].append(binding)
    return [_AddressedPort(same[0].spec, _addresses(same)) for same in by_port.values()]


def _addresses(bindings: Sequence[PortBinding]) -> tuple[str, ...]:
    named = {binding.address for binding in bindings}
    if "" in named or (ANY_IPV4 in named and _is_host_mode(bindings[0])):
        return _UNLIMITED
    if ANY_IPV4 in named:
        named = {ANY_IPV4, *(address for address in named if ":" in address)}
    text = ",".join(sorted(named))
    try:
        return tuple(filter(None, parse_addresses(text)))
    except ValueError as exc:
        raise ValueError(f"a port cannot be published at {text}: {exc}") from None


def _usual_addresses(ports: Sequence[_AddressedPort]) -> tuple[str, ...]:
    """The addresses that the label gives as the default for all ports without their own."""
    for port in ports:
        if not port.spec.get("PublishedPort"):
            return port.addresses  # no entry can name a number that the cluster has yet to choose
    choices = [port.addresses for port in ports]
    # Older nodes serve only the ports with these addresses, so the public ones are preferred.
    return next(usual for usual in (_UNLIMITED, _ONLY_IPV4, *choices) if usual in choices)


def _own_entries(port: _AddressedPort) -> list[str]:
    """The ``PORT=ADDRESS`` entries of the address label for one port. Raises ValueError."""
    if not (number := port.spec.get("PublishedPort")):
        raise ValueError(
            "a port needs a published number, as in 127.0.0.1:8080:80, to have other addresses "
            "than the rest"
        )
    name = f"{number}/{port.spec.get('Protocol', 'tcp')}"
    return [f"{name}={address}" for address in port.addresses or EVERYWHERE]


def labels_before_ipv6(labels: Mapping[str, str], written: Mapping[str, str]) -> dict[str, str]:
    """A service's labels without the IPv6 address of its ports, which versions before 0.3 refuse.

    ``written`` are the file's labels. An address in them stays, and the cluster may refuse it.
    There are none if a private port would become public.
    """
    if names_single_ports(labels):
        return {}
    ipv4, ipv6 = parse_addresses(labels[ADDRESS.name])
    if not ipv4 and ADDRESS.name not in written and not ip_address(ipv6).is_global:
        return {}
    others = {name: value for name, value in labels.items() if name != ADDRESS.name}
    address = written.get(ADDRESS.name, "" if ipv4 == ANY_IPV4 else ipv4)
    return others | ({ADDRESS.name: address} if address else {IPV6.name: "false"})


def _is_host_mode(binding: PortBinding) -> bool:
    return bool(binding.spec.get("PublishMode") == "host")
