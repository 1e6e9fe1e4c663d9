"""Allocates the addresses of plain containers in attachable networks."""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from swarmlet.errors import (
    About,
    AlreadyExists,
    FailedPrecondition,
    InvalidInput,
    NotAllowed,
    NotFound,
)
from swarmlet.model.forwarding import Attachment
from swarmlet.model.networks import is_address
from swarmlet.model.objects import AttachedContainer, Network
from swarmlet.state import volumes
from swarmlet.state.allocator import no_address_message
from swarmlet.state.commands import Refusal
from swarmlet.state.lookup import node_name
from swarmlet.state.store import Store

#: The limit on a node's attached containers, so that one node cannot use up all addresses.
MAX_CONTAINERS: Final = 1000


def allocate_attachments(
    store: Store, new: AttachedContainer, old: AttachedContainer | None
) -> tuple[Attachment, ...] | Refusal:
    """The attachments of a container: its existing ones, and the new ones with addresses."""
    refusal = _container_refusal(store, new, old) or _one_off_refusal(store, new)
    if refusal is not None:
        return refusal
    existing = {a.network_id: a for a in old.attachments} if old else {}
    for attachment in new.attachments:
        refusal = _attachment_refusal(store, new, attachment, existing.get(attachment.network_id))
        if refusal is not None:
            return refusal
    requested = {a.network_id: a for a in new.attachments if a.network_id not in existing}
    allocated = (
        replace(a, address=a.address or store.allocate_address(a.network_id, new.id))
        for a in requested.values()
    )
    return (*existing.values(), *allocated)


def _container_refusal(
    store: Store, new: AttachedContainer, old: AttachedContainer | None
) -> Refusal | None:
    """Refuse a container of an unknown node, with a used identifier, or beyond the limit."""
    if store.node(new.node_id) is None or (old is not None and old.node_id != new.node_id):
        return Refusal(NotAllowed.code, f"container {new.name} is not of node {new.node_id}")
    # Owners of addresses need distinct identifiers.
    tables = (store.service, store.task, store.node, store.network)
    if any(table(new.id) is not None for table in tables):
        return Refusal(AlreadyExists.code, f"{new.id} is the identifier of something else")
    if old is None and len(list(store.containers_on_node(new.node_id))) >= MAX_CONTAINERS:
        return Refusal(
            FailedPrecondition.code,
            f"node {node_name(store, new.node_id)} has {MAX_CONTAINERS} attached containers, and "
            "that is the most",
        )
    return None


def _one_off_refusal(store: Store, new: AttachedContainer) -> Refusal | None:
    """Refuse a one-off whose service or volumes have changed since its node was chosen."""
    if new.one_off is None:
        return None
    if store.service(new.one_off.service_id) is None:
        return Refusal(NotFound.code, f"the service of {new.name} was removed")
    for group in filter(None, map(store.volumes.get, new.one_off.volumes)):
        if reason := volumes.unavailable_reason(store, group):
            return Refusal(FailedPrecondition.code, reason)
        if group.primary not in {"", new.node_id}:
            return Refusal(FailedPrecondition.code, f"{group.title} has moved to another node")
    return None


def _attachment_refusal(
    store: Store, container: AttachedContainer, requested: Attachment, existing: Attachment | None
) -> Refusal | None:
    """Refuse an attachment that the network does not allow or has no address for."""
    network = store.network(requested.network_id)
    if network is None:
        return Refusal(NotFound.code, f"network {requested.network_id} not found")
    name = network.spec.name
    if existing is not None and requested.address not in {"", existing.address}:
        text = f"it is in network {name} already, as {existing.address}"
        return Refusal(FailedPrecondition.code, text)
    if existing is not None:
        return None
    is_attachable = network.spec.attachable and not network.spec.ingress
    if not is_attachable and container.one_off is None:
        return Refusal(NotAllowed.code, f"network {name} not manually attachable")
    if requested.address:
        return _address_refusal(store, network, requested.address)
    full = not store.free_addresses(network.id, store.at)
    return Refusal(FailedPrecondition.code, _full_message(store, network)) if full else None


def _address_refusal(store: Store, network: Network, address: str) -> Refusal | None:
    """Refuse a requested address that is invalid or in use."""
    if not is_address(address) or not store.is_allocatable(network.id, address):
        return Refusal(
            InvalidInput.code,
            f"{address} is no address for a container in network {network.spec.name}: its subnet "
            f"is {network.subnet}, its gateway {network.gateway}",
        )
    owner = store.address_owner(network.id, address)
    if not owner:
        return None
    about = _describe_owner(store, owner)
    return Refusal(
        FailedPrecondition.code,
        f"address {address} of network {network.spec.name} is in use by {about.words}",
        about,
    )


def _describe_owner(store: Store, ident: str) -> About:
    service = store.service(ident)
    task = store.task(ident)
    container = store.container(ident)
    if service is not None:
        return About("service", (service.spec.name,), f"service {service.spec.name}")
    if task is not None:
        return About("service", (task.service_name,), f"task {task.name}")
    if container is not None:
        words = f"container {container.name} on node {node_name(store, container.node_id)}"
        return About("container", (container.name,), words)
    return About("address-owner", (ident,), ident)


def _full_message(store: Store, network: Network) -> str:
    """The message that a network is full, with the node whose containers use most addresses."""
    counts = Counter(
        container.node_id
        for owner in store.address_holders(network.id)
        if (container := store.container(owner)) is not None
    )
    text = no_address_message(network)
    if not counts:
        return text
    node_id, max_count = min(counts.items(), key=lambda item: (-item[1], item[0]))
    return (
        f"{text}; containers on node {node_name(store, node_id)} have {max_count} of its addresses"
    )
