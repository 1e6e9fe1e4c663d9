"""Ingress networks, which serve published ports. When they are full, another one is created.

A service is attached to one only because its tasks need addresses, and no name is resolved there.
So each task may use any of them. If a user chose the subnet of the first, no more are created.
A confined service gets a network of its stack instead, in which it meets no other stack.
"""

import hashlib
import ipaddress
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Final

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.ids import ID_LENGTH, base36
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import DEFAULT_POOLS, NODE_POOL, NetworkSpec
from swarmlet.model.objects import Network, Service
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import Refusal
from swarmlet.state.ipam import first_free_subnet, with_safety_margin
from swarmlet.state.store import Store, StoreView

#: The free capacity that is reported while another ingress network can be created.
_UNLIMITED: Final = 1 << 16


def removed_together(view: StoreView, network_id: str) -> list[str]:
    """The IDs to delete for a network: itself, or for the first ingress network, all of those."""
    network_ids = [network.id for network in view.ingress_networks()]
    return network_ids if network_ids[:1] == [network_id] else [network_id]


def ingress_for_service(view: StoreView, old: Service | None, now: Instant) -> Network | None:
    """The ingress network for a service: its current one, else one with room, else the first."""
    candidates = view.ingress_networks()
    attached_ids = {attachment.network_id for attachment in old.attachments} if old else set[str]()
    current = next((network for network in candidates if network.id in attached_ids), None)
    return current or view.ingress_with_capacity(now) or next(iter(candidates), None)


def free_capacity(view: StoreView, network_id: str, now: Instant) -> int:
    """How many addresses can be allocated in a network, counting all ingress networks as one."""
    if not _has_alternatives(view, network_id):
        return view.free_addresses(network_id, now)
    if _next_subnet(view):
        return _UNLIMITED
    return sum(view.free_addresses(network.id, now) for network in view.ingress_networks())


def is_full(view: StoreView, network_id: str, now: Instant) -> bool:
    """Whether no address can be allocated in a network, counting all ingress networks as one."""
    if view.free_addresses(network_id, now):
        return False
    if not _has_alternatives(view, network_id):
        return True
    return view.ingress_with_capacity(now) is None and not _next_subnet(view)


def network_with_capacity(store: Store, network_id: str) -> str:
    """The network to allocate from: this one, or another ingress network if it is full."""
    if not _has_alternatives(store, network_id) or store.free_addresses(network_id, store.at):
        return network_id
    available = store.ingress_with_capacity(store.at)
    if available is not None:
        return available.id
    subnet = _next_subnet(store)
    return _add_ingress_network(store, subnet) if subnet else network_id


def _has_alternatives(view: StoreView, network_id: str) -> bool:
    """Whether a network is an ingress network, in a format that allows several."""
    network = view.network(network_id)
    return network is not None and network.spec.ingress and view.effective_format >= formats.V0_2


def _add_ingress_network(store: Store, subnet: str) -> str:
    """Create another ingress network like the first, and return its identifier."""
    first = store.ingress_networks()[0]
    names = (f"{first.spec.name}-{number}" for number in count(2))
    name = next(name for name in names if store.network_by_name(name) is None)
    network = _new_network(store, first.id, replace(first.spec, name=name), subnet, store.at)
    store.put_network(network)
    return network.id


def _new_network(
    view: StoreView, seed: str, spec: NetworkSpec, subnet: str, now: Instant
) -> Network:
    digest = hashlib.sha256(f"{seed} {view.index} {spec.name}".encode()).digest()
    return Network(
        id=base36(int.from_bytes(digest[:16]), ID_LENGTH),
        version=view.index,
        created_at=now,
        updated_at=now,
        spec=spec,
        subnet=subnet,
        gateway=str(ipaddress.IPv4Network(subnet)[1]),
        pool=subnet,
    )


def is_attached(view: StoreView, service: Service) -> bool:
    """Whether a service is in an ingress network."""
    networks = (view.network(attachment.network_id) for attachment in service.attachments)
    return any(network is not None and network.spec.ingress for network in networks)


def lacks_network(spec: ServiceSpec) -> bool:
    return not spec.effective_networks and not is_sidecar(spec)


def leaves_own_network(view: StoreView, old: Service, spec: ServiceSpec) -> bool:
    is_moved = stack_of(old.spec) != stack_of(spec) and not spec.is_job
    return is_moved and old.id in view.confined and lacks_network(spec)


def own_network(view: StoreView, service: Service, now: Instant) -> Network | Refusal:
    """The network for a stack's confined services that name none. It may not be stored yet."""
    stack = stack_of(service.spec)
    name = f"{stack}_implicit"
    labels = {STACK_LABEL: stack}
    network = view.network_by_name(name)
    if network is not None and labels.items() <= network.spec.labels.items():
        return network
    is_taken = view.network_names.conflict(name, view.effective_format)
    subnet = "" if is_taken else _free_subnet(view)
    if not subnet:
        reason = "that name is taken" if is_taken else "no subnet is free"
        message = f"service {service.spec.name} names no network, and {name} cannot be created"
        return Refusal(FailedPrecondition.code, f"{message}: {reason}; give it a network")
    options = next((network.spec.options for network in view.ingress_networks()), {})
    spec = NetworkSpec(name=name, labels=labels, driver="overlay", scope="swarm", options=options)
    return _new_network(view, service.id, spec, subnet, now)


def _next_subnet(view: StoreView) -> str:
    """The subnet for another ingress network; "" if none can be created."""
    present = view.ingress_networks()
    return _free_subnet(view) if present and not present[0].spec.addresses.subnet else ""


def _free_subnet(view: StoreView) -> str:
    cluster = view.cluster
    pools = (cluster.address_pools if cluster else ()) or DEFAULT_POOLS
    size = cluster.subnet_size if cluster else 24
    used_subnets = [network.subnet for network in view.networks()]
    avoided = tuple(_node_subnets(view, pools))
    if view.effective_format >= formats.V0_3:
        avoided = with_safety_margin(pools, size, avoided, used_subnets)
    return first_free_subnet(pools, size, [*used_subnets, *avoided, NODE_POOL])


def _node_subnets(view: StoreView, pools: tuple[str, ...]) -> Iterator[str]:
    """The subnets that nodes route themselves, except those that cover a whole pool."""
    reported = {s for node in view.nodes() if node.description for s in node.description.subnets}
    for text in sorted(reported):
        with suppress(ValueError):  # a node may report anything
            subnet = ipaddress.IPv4Network(text)
            if not any(ipaddress.IPv4Network(pool).subnet_of(subnet) for pool in pools):
                yield text
