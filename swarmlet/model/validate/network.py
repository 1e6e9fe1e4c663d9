"""Validates network specs and the address pools of a cluster.

The messages are Docker's where Docker has one (swarmkit's controlapi, the CLI's own checks).
"""

import ipaddress
from itertools import combinations
from typing import Final

from swarmlet.model import label_places
from swarmlet.model.field_errors import (
    NOT_YET,
    FieldProblem,
    FieldProblems,
    label_problems,
    name_problems,
)
from swarmlet.model.labels import Place
from swarmlet.model.networks import (
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    ENCRYPTED,
    MAX_MTU,
    MIN_MTU,
    MTU,
    NODE_LOCAL,
    IpamConfig,
    NetworkSpec,
    parse_mtu,
)

#: Networks of every engine: these names are taken everywhere.
PREDEFINED: Final = frozenset({*NODE_LOCAL, "default"})

#: Prefix lengths of subnets. Wider than the private 10.0.0.0/8 is a typing error; a /30 would
#: leave one address beside the gateway's.
WIDEST: Final = 8
NARROWEST: Final = 29

#: This network, loopback, link-local, multicast, reserved (RFC 6890).
_SPECIAL_RANGES: Final = tuple(
    map(
        ipaddress.IPv4Network,
        ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4"),
    )
)

#: Ports that the data path may use (Docker's range).
_DATA_PORTS: Final = range(1024, 49_152)


def network_problems(spec: NetworkSpec) -> list[FieldProblem]:
    labels = label_problems("Labels", spec.labels)
    return [*name_problems(spec.name), *labels, *_settings(spec), *_mtu(spec), *_ipam(spec)]


def _settings(spec: NetworkSpec) -> FieldProblems:
    if spec.driver not in {"", "overlay"}:
        text = f'"{spec.driver}" networks of the swarm are {NOT_YET}: the driver must be overlay'
        yield FieldProblem("Driver", text)
    if spec.scope not in {"", "swarm"}:
        yield FieldProblem("Scope", "cannot downgrade network scope for overlay networks")
    if spec.enable_ipv6:
        yield FieldProblem("EnableIPv6", f"IPv6 in overlay networks is {NOT_YET}")
    if spec.ingress and spec.attachable:
        yield FieldProblem("Attachable", "ingress network cannot be attachable")
    if spec.config_only:
        yield FieldProblem("ConfigOnly", f"config-only networks are {NOT_YET}")


def network_warnings(spec: NetworkSpec) -> list[str]:
    """Warnings for the settings of a network that are stored but have no effect."""
    options = [f"Options.{name}" for name in sorted(spec.options) if name not in {ENCRYPTED, MTU}]
    options += [f"IPAM.Options.{name}" for name in sorted(spec.ipam.options if spec.ipam else ())]
    of_labels = label_places.describe(spec.labels, Place.NETWORK)
    return [f"{option} has no effect in swarmlet" for option in options] + of_labels


def _mtu(spec: NetworkSpec) -> FieldProblems:
    text = spec.options.get(MTU, "0")
    try:
        parse_mtu(text)
    except ValueError:
        reason = f'invalid MTU "{text}": it must be from {MIN_MTU} to {MAX_MTU} bytes'
        yield FieldProblem(f"Options.{MTU}", reason)


# --- addresses ----------------------------------------------------------------------------------


def _ipam(spec: NetworkSpec) -> FieldProblems:
    ipam = spec.ipam
    if ipam is None:
        return
    if ipam.driver not in {"", "default"}:
        yield FieldProblem("IPAM.Driver", f'"{ipam.driver}": IPAM drivers are {NOT_YET}')
    if len(ipam.config) > 1:
        yield FieldProblem("IPAM.Config", f"several subnets in one network are {NOT_YET}")
    for i, config in enumerate(ipam.config[:1]):
        yield from _range(f"IPAM.Config[{i}]", config)


def _range(prefix: str, config: IpamConfig) -> FieldProblems:
    if not config.subnet:
        if config.gateway or config.ip_range or config.auxiliary_addresses:
            yield FieldProblem(f"{prefix}.Subnet", "Invalid subnet: one is needed")
        return
    try:
        subnet = _network(config.subnet)
    except ValueError as exc:
        reason = str(exc) or f" : invalid CIDR address: {config.subnet}"
        yield FieldProblem(f"{prefix}.Subnet", f"Invalid subnet {config.subnet}{reason}")
        return
    if not WIDEST <= subnet.prefixlen <= NARROWEST:
        text = f"subnet {subnet} must be between a /{WIDEST} and a /{NARROWEST}"
        yield FieldProblem(f"{prefix}.Subnet", text)
        return  # there may not even be room for a gateway
    yield from _special_range_problems(f"{prefix}.Subnet", subnet)
    yield from _part(f"{prefix}.IPRange", subnet, config.ip_range)
    if config.gateway:
        yield from _address(f"{prefix}.Gateway", subnet, "gateway", config.gateway)
    for name, address in sorted(config.auxiliary_addresses.items()):
        path = f"{prefix}.AuxiliaryAddresses.{name}"
        yield from _address(path, subnet, "auxiliary address", address)
        if address == (config.gateway or str(subnet[1])):
            yield FieldProblem(path, f"{address} is the gateway")


def _special_range_problems(path: str, subnet: ipaddress.IPv4Network) -> FieldProblems:
    for special_range in _SPECIAL_RANGES:
        if special_range.overlaps(subnet):
            yield FieldProblem(
                path,
                f"subnet {subnet} overlaps {special_range}, which is not for addresses of hosts",
            )


def _network(text: str) -> ipaddress.IPv4Network:
    """Parse a subnet such as ``10.0.0.0/24``. Raises ValueError with a suffix for the message."""
    try:
        interface = ipaddress.ip_interface(text)
    except ValueError:
        raise ValueError from None
    if not isinstance(interface, ipaddress.IPv4Interface):
        raise ValueError(f": IPv6 is {NOT_YET}")  # noqa: TRY004 - the value is wrong, not its type
    if "/" not in text:
        raise ValueError(": it needs a length, such as /24")
    if interface.ip != interface.network.network_address:
        raise ValueError(f": it should be {interface.network}")
    if text != str(interface.network):
        raise ValueError(f": it should be written {interface.network}")
    return interface.network


def _part(path: str, subnet: ipaddress.IPv4Network, text: str) -> FieldProblems:
    if not text:
        return
    try:
        part = _network(text)
    except ValueError as exc:
        yield FieldProblem(path, f"ipam configuration: invalid range {text}{exc}")
        return
    if not part.subnet_of(subnet):
        yield FieldProblem(
            path, f"ipam configuration: subnet {subnet} does not contain range {text}"
        )


def _address(path: str, subnet: ipaddress.IPv4Network, kind: str, text: str) -> FieldProblems:
    try:
        address = ipaddress.IPv4Address(text)
    except ValueError:
        yield FieldProblem(path, f"ipam configuration: invalid {kind} {text}")
        return
    if not subnet.network_address < address < subnet.broadcast_address:
        yield FieldProblem(
            path, f"ipam configuration: subnet {subnet} does not contain {kind} {text}"
        )


# --- the cluster's pools ------------------------------------------------------------------------


def pool_problems(pools: tuple[str, ...], size: int, port: int) -> list[FieldProblem]:
    """The problems of the network settings of ``swarm init``; 0 means the default."""
    return [*_pools(pools, size), *_data_port(port)]


def _pools(pools: tuple[str, ...], size: int) -> FieldProblems:
    if not 0 <= size <= NARROWEST:
        yield FieldProblem("SubnetSize", f"subnet size is out of range: {size}")
    length = size or DEFAULT_SUBNET_SIZE
    networks: list[ipaddress.IPv4Network] = []
    for pool in pools or DEFAULT_POOLS:
        try:
            network = _network(pool)
        except ValueError as exc:
            yield FieldProblem("DefaultAddrPool", f"invalid CIDR address: {pool}{exc}")
            continue
        if network.prefixlen > length:
            yield FieldProblem(
                "DefaultAddrPool",
                f'invalid CIDR: "{pool}". Subnet size is too small for pool: {length}',
            )
        yield from _special_range_problems("DefaultAddrPool", network)
        networks.append(network)
    for first, other in combinations(networks, 2):
        if first.overlaps(other):
            yield FieldProblem("DefaultAddrPool", f"address pools {first} and {other} overlap")


def _data_port(port: int) -> FieldProblems:
    if port != 0 and port not in _DATA_PORTS:
        allowed = f"{_DATA_PORTS[0]}-{_DATA_PORTS[-1]}"
        yield FieldProblem(
            "DataPathPort", f"Datapath port number is not in valid range ({allowed}) : {port}"
        )
