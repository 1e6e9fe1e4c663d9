"""Allocates addresses, ports and node numbers while the command that needs them is applied.

So they are unique whatever managers do concurrently, nothing waits for an allocator, and nothing
can leak: the allocations follow from the stored objects (docs/design/net.md).
"""

import ipaddress
from collections.abc import Iterator
from functools import cache, partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.errors import About, AlreadyExists, FailedPrecondition, InvalidInput, NotFound
from swarmlet.model.address_conflicts import blocked_numbers
from swarmlet.model.forwarding import Attachment
from swarmlet.model.https.routes import RouteRecord, has_routes
from swarmlet.model.network_policies.labels import needs_address
from swarmlet.model.networks import (
    DEFAULT_CONTROL_PORT,
    DEFAULT_DATA_PORT,
    DEFAULT_POOLS,
    INGRESS,
    NODE_LOCAL,
    NODE_POOL,
    find_overlap,
)
from swarmlet.model.objects import Network, Service, Task, TaskCause, TaskState, TaskStatus
from swarmlet.model.specs import PortConfig, ServiceSpec
from swarmlet.model.tunnels import lane_ports
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats, ingress, shared_ports, stopping
from swarmlet.state.commands import Refusal
from swarmlet.state.https.routes import MayDisplace, displaces_none, resolve_routes
from swarmlet.state.ipam import first_free_subnet
from swarmlet.state.lookup import node_name
from swarmlet.state.plans import planned_specs
from swarmlet.state.store import PortKey, Store, StoreView

#: Published ports that the cluster chooses (swarmkit's range).
FIRST_PORT: Final = 30_000
LAST_PORT: Final = 32_767

#: Numbers that fit in the 12 bits of a packet's mark.
LAST_NUMBER: Final = 4095


# --- nodes --------------------------------------------------------------------------------------


def free_node_number(store: StoreView, avoid: tuple[str, ...] = ()) -> int:
    """The lowest unused node number that has no address in the subnets ``avoid``.

    It is 0 if none is left, and that node joins no overlay network.
    """
    free = ~(store.node_numbers | blocked_numbers(avoid) | 1)
    lowest = (free & -free).bit_length() - 1
    return lowest if lowest <= LAST_NUMBER else 0


# --- networks -----------------------------------------------------------------------------------


def allocate_network(store: Store, network: Network, avoid: tuple[str, ...]) -> Network | Refusal:
    """Give a new network its subnet, gateway and address pool, or refuse it.

    ``avoid`` has subnets that the hosts use. They do not bind a user who names a subnet.
    """
    name = network.spec.name
    name_taken = store.network_names.conflict(name, store.effective_format)
    if store.network(network.id) is not None or name_taken:
        return Refusal(AlreadyExists.code, f"network with name {name_taken or name} already exists")
    present = store.ingress_networks()
    if network.spec.ingress and present:  # only the cluster adds further ones, when they are full
        return Refusal(AlreadyExists.code, f"ingress network ({present[0].id}) is already present")
    requested = network.spec.addresses
    if requested.subnet:
        subnet = _requested_subnet(store, requested.subnet)
    else:
        subnet = _subnet_from_pools(store, name, avoid)
    if isinstance(subnet, Refusal):
        return subnet
    gateway = requested.gateway or str(ipaddress.IPv4Network(subnet)[1])
    return replace(network, subnet=subnet, gateway=gateway, pool=requested.ip_range or subnet)


def _requested_subnet(view: StoreView, requested: str) -> str | Refusal:
    """The subnet that a user names, unless it overlaps another: nodes route by address alone."""
    subnet = str(ipaddress.IPv4Network(requested))
    used_subnets = [network.subnet for network in view.networks()]
    overlap = find_overlap(subnet, used_subnets) or find_overlap(subnet, [NODE_POOL])
    if not overlap:
        return subnet
    owners = (f"network {n.spec.name}" for n in view.networks() if n.subnet == overlap)
    owner = next(owners, "the nodes' own overlay addresses")
    return Refusal(FailedPrecondition.code, f"subnet {subnet} overlaps {overlap} of {owner}")


def _subnet_from_pools(view: StoreView, name: str, avoid: tuple[str, ...]) -> str | Refusal:
    """The first subnet of the cluster's pools that neither a network nor a host uses."""
    pools: tuple[str, ...] = DEFAULT_POOLS
    size = 24
    if view.cluster is not None:
        pools = view.cluster.address_pools or DEFAULT_POOLS
        size = view.cluster.subnet_size
    used_subnets = [network.subnet for network in view.networks()]
    subnet = first_free_subnet(pools, size, [*used_subnets, *avoid, NODE_POOL])
    if not subnet:
        return Refusal(
            FailedPrecondition.code,
            f"no free /{size} is left in {', '.join(pools)} for network {name}",
        )
    return subnet


def network_in_use(store: Store, network_id: str) -> Refusal | None:
    """Refuse the removal of a network that is missing or in use; None if it can be removed."""
    network = store.network(network_id)
    if network is None:
        return Refusal(NotFound.code, f"network {network_id} not found")
    first_user = _first_user(store, network_id)
    if first_user is None:
        return None
    about, count = first_user
    if network.spec.ingress:
        reason = f"ingress network cannot be removed because {about.words} depends on it"
    else:
        if count > 1:
            about = about._replace(words=f"{about.words} and {count - 1} more")
        reason = f"network {network.spec.name} is in use by {about.words}"
    message = f"rpc error: code = FailedPrecondition desc = {reason}"
    return Refusal(FailedPrecondition.code, message, about)


def _first_user(store: Store, network_id: str) -> tuple[About, int] | None:
    """One service, task or container that uses a network, and how many of its kind do."""
    services = {service.spec.name for service in store.services_in(network_id)}
    for spec in planned_specs(store):
        if any(network.target == network_id for network in spec.effective_networks):
            services.add(spec.name)
    if services:
        name = min(services)
        return About("service", (name,), f"service {name}"), len(services)
    holders = list(store.address_holders(network_id))
    if tasks := list(filter(None, map(store.task, holders))):
        task = min(tasks, key=lambda task: task.name)
        return About("service", (task.service_name,), f"task {task.name}"), len(tasks)
    containers = [
        (f"container {c.name} on node {node_name(store, c.node_id)}", c.name)
        for c in filter(None, map(store.container, holders))
    ]
    if containers:
        words, name = min(containers)
        return About("container", (name,), words), len(containers)
    return None


# --- services -----------------------------------------------------------------------------------


class ServiceEndpoint(NamedTuple):
    """A service's virtual address in each network, its published ports and its HTTP routes."""

    attachments: tuple[Attachment, ...]
    ports: tuple[PortConfig, ...]
    routes: tuple[RouteRecord, ...]


#: A network of a service, and the service's aliases in it.
JoinedNetwork = tuple[Network, tuple[str, ...]]


class Standing(NamedTuple):
    """What holds of a service after a write, although its spec does not say it."""

    is_confined: bool
    #: It is stopped until a user starts it.
    is_resting: bool


def allocate_endpoint(
    store: Store,
    new: Service,
    old: Service | None,
    may_displace: MayDisplace,
    standing: Standing,
) -> ServiceEndpoint | Refusal:
    """Allocate the virtual addresses, ports and routes of a service; existing ones stay."""
    requested = _resolve_endpoint(store, new, old, store.at, may_displace, standing)
    if isinstance(requested, Refusal):
        return requested
    networks, ports, routes = requested
    for network, _ in networks:
        if store.network(network.id) is None:
            store.put_network(network)
    if new.spec.is_dnsrr:
        attachments = tuple(Attachment(network.id, "", aliases) for network, aliases in networks)
        return ServiceEndpoint(attachments, ports, routes)
    old_addresses = _virtual_addresses(old)
    attachments = tuple(
        Attachment(network.id, old_addresses[network.id], aliases)
        if old_addresses.get(network.id)
        else _with_address(store, Attachment(network.id, "", aliases), new.id)
        for network, aliases in networks
    )
    return ServiceEndpoint(attachments, ports, routes)


def _with_address(store: Store, attachment: Attachment, owner: str) -> Attachment:
    """Allocate an address for an attachment, in another ingress network if necessary."""
    network_id = ingress.network_with_capacity(store, attachment.network_id)
    address = store.allocate_address(network_id, owner)
    return replace(attachment, network_id=network_id, address=address)


def allocation_refusal(
    view: StoreView,
    new: Service,
    old: Service | None,
    now: Instant,
    may_displace: MayDisplace = displaces_none,
) -> Refusal | None:
    """Check whether a service could get its addresses and ports now, without allocating them."""
    standing = Standing(new.id in view.confined, shared_ports.rests(view, new))
    requested = _resolve_endpoint(view, new, old, now, may_displace, standing)
    return requested if isinstance(requested, Refusal) else None


def _resolve_endpoint(
    view: StoreView,
    new: Service,
    old: Service | None,
    now: Instant,
    may_displace: MayDisplace,
    standing: Standing,
) -> tuple[list[JoinedNetwork], tuple[PortConfig, ...], tuple[RouteRecord, ...]] | Refusal:
    """The networks, ports and routes that a service would get, or the reason why it cannot."""
    ports = _assign_ports(view, new, old, is_resting=standing.is_resting)
    if isinstance(ports, Refusal):
        return ports
    routes = resolve_routes(view, new, old, may_displace)
    if isinstance(routes, Refusal):
        return routes

    keeps_ingress = _keeps_ingress(view, new, old)
    # In the ingress network, a deployer's tasks would meet those of all other stacks.
    gets_own_network = standing.is_confined and ingress.lacks_network(new.spec)
    if keeps_ingress and old is not None and not _is_replaced(old, new):
        gets_own_network = False  # not yet: the move would restart tasks that otherwise run on
    default: Network | Refusal | None
    if gets_own_network:
        default = ingress.own_network(view, new, now)
    else:
        default = ingress.ingress_for_service(view, old, now)
    if isinstance(default, Refusal):
        return default

    # Published ports and routes lead to overlay addresses, and policies match only those. Without
    # a network, nobody would reach the service, or its policy would not hold.
    has_ports = any(port.publish_mode != "host" for port in ports)
    is_guarded = needs_address(new.spec) and view.effective_format >= formats.V0_3
    is_exposed = has_ports or bool(routes) or is_guarded or keeps_ingress or gets_own_network
    networks = _joined_networks(view, new.spec, default, is_exposed=is_exposed)
    if isinstance(networks, Refusal):
        return networks
    if refusal := _full_network_refusal(view, new, old, networks, now):
        return refusal
    return networks, ports, routes


def _full_network_refusal(
    view: StoreView, new: Service, old: Service | None, networks: list[JoinedNetwork], now: Instant
) -> Refusal | None:
    """Refuse a service that needs a virtual address in a network that has none left."""
    if new.spec.is_dnsrr:
        return None  # it has no virtual addresses
    old_addresses = _virtual_addresses(old)
    for network, _ in networks:
        if view.network(network.id) is None:
            continue  # a stack's own network is created with this service, so it is empty
        if old_addresses.get(network.id):
            continue  # a full network must not block the updates of the services in it
        if ingress.is_full(view, network.id, now):
            return Refusal(FailedPrecondition.code, network_full_message(view, network))
    return None


def _keeps_ingress(view: StoreView, new: Service, old: Service | None) -> bool:
    """Whether a service stays in the ingress network until its tasks are replaced anyway.

    So the removal of a service's last route restarts no task. A service that has lost its names
    to a deployment stays in any case, since it may get them back.
    """
    if old is None or view.effective_format < formats.V0_3:
        return False
    return (has_routes(new.spec) or not _is_replaced(old, new)) and ingress.is_attached(view, old)


def _is_replaced(old: Service, new: Service) -> bool:
    return (old.spec.template, old.spec.ports) != (new.spec.template, new.spec.ports)


def _virtual_addresses(service: Service | None) -> dict[str, str]:
    return {a.network_id: a.address for a in service.attachments} if service else {}


def no_address_message(network: Network) -> str:
    return f"network {network.spec.name} has no free address in {network.pool}"


def network_full_message(view: StoreView, network: Network) -> str:
    """The message that a network has no free address, with advice for a service."""
    hint = "move a service to another network (swarmlet service update --network-add)"
    return no_address_message(network) + (
        f": {hint}" if view.effective_format >= formats.V0_2 else ""
    )


def _joined_networks(
    store: StoreView, spec: ServiceSpec, published: Network | None, *, is_exposed: bool
) -> list[JoinedNetwork] | Refusal:
    """The networks that a spec names; if none, the ingress network for its ports and routes."""
    networks: dict[str, tuple[Network, tuple[str, ...]]] = {}
    for attachment in spec.effective_networks:
        target = attachment.target
        if target in NODE_LOCAL:
            continue  # each engine has its own: nothing to allocate
        network = store.network(target) or store.network_by_name(target)
        if network is None:
            return Refusal(NotFound.code, f"network {target} not found")
        if network.spec.ingress:
            return Refusal(
                InvalidInput.code,
                "Service cannot be explicitly attached to the ingress network "
                f'"{network.spec.name}"',
            )
        networks[network.id] = (network, attachment.aliases)
    if not networks and is_exposed:
        if published is None:
            needs = "published ports" if spec.ports else "routes"
            needs = "policies" if needs_address(spec) else needs
            return Refusal(
                FailedPrecondition.code,
                f"there is no {INGRESS} network, which {needs} need if their service has "
                f"no network of its own (swarmlet network create --ingress {INGRESS} makes it)",
            )
        networks[published.id] = (published, ())
    return list(networks.values())


def _assign_ports(
    store: StoreView, new: Service, old: Service | None, *, is_resting: bool
) -> tuple[PortConfig, ...] | Refusal:
    """The ports of a spec, with a published port allocated where the spec names none."""
    if not new.spec.ports:
        return ()
    old_ports = _dynamic_ports(old) if old is not None else {}
    allocated: list[PortConfig] = []
    own_ports = {port.key for port in new.spec.ports if port.published_port}
    reserved = _reserved_ports(store)
    on_hosts = _host_port_owners(store, new.id)
    free = cache(partial(free_ports, store, own_ports))
    for port in new.spec.ports:
        protocol = port.protocol or "tcp"
        if port.published_port:
            owner = reserved.get(port.key)
            if owner and port.publish_mode != "host":
                return Refusal(
                    InvalidInput.code,
                    "rpc error: code = InvalidArgument desc = "
                    f"port '{port.published_port}' is {owner}: publish another",
                )
            other = shared_ports.rival_for(store, new, port, is_resting=is_resting)
            # Two services may have a host port, on nodes of their own.
            if other is None and port.publish_mode != "host":
                other = on_hosts.get(port.key)
            if other is not None:
                return _port_conflict(port, other)
            allocated.append(port)
            continue
        if port.publish_mode == "host":
            allocated.append(port)  # the engine chooses
            continue
        old_port = old_ports.get(port.target_key, 0)
        number = old_port if (protocol, old_port) not in own_ports else 0
        number = number or next(free(protocol), 0)
        if not number:
            return Refusal(
                FailedPrecondition.code,
                f"no free port is left between {FIRST_PORT} and {LAST_PORT}",
            )
        own_ports.add((protocol, number))
        allocated.append(replace(port, published_port=number))
    return tuple(allocated)


def _reserved_ports(store: StoreView) -> dict[PortKey, str]:
    """The ports that the cluster itself uses, each with a description for error messages."""
    listens = {node.manager_addr.rpartition(":")[2] for node in store.nodes()}
    control = {DEFAULT_CONTROL_PORT, *(int(port) for port in listens if port.isdigit())}
    data = store.cluster.data_port if store.cluster else DEFAULT_DATA_PORT
    return {
        **{("tcp", port): "the port on which the nodes talk to each other" for port in control},
        ("udp", data): "the port of the data path between nodes",
        **{
            ("udp", port): "a port of the data path of encrypted networks"
            for port in lane_ports(data)
        },
    }


def _dynamic_ports(old: Service) -> dict[PortKey, int]:
    """The published ports that were allocated for a service, by protocol and target port."""
    return {
        allocated.target_key: allocated.published_port
        for requested, allocated in zip(old.spec.ports, old.ports, strict=False)
        if requested.is_automatic
    }


def _host_port_owners(store: StoreView, service_id: str) -> dict[PortKey, Service]:
    """Map each port that other services publish in host mode to the first such service."""
    owners: dict[PortKey, Service] = {}
    for other in store.services():
        if other.id == service_id:
            continue
        for port in other.spec.ports:
            if port.publish_mode == "host":
                owners.setdefault(port.key, other)
    return owners


def start_refusal(view: StoreView, service: Service) -> Refusal | None:
    """Refuse to start a service while a one-off or another service runs with one of its ports."""
    is_users_start = service.id in view.stopped and not stopping.is_held(view, service)
    if is_users_start and service.id not in view.held_for_jobs:
        if one_off := shared_ports.serving_one_off(view, service.id):
            message = f"{service.spec.name} cannot start while {one_off.name} has its ports"
            return Refusal(FailedPrecondition.code, message)
    for port in service.ports:
        if port.publish_mode == "host":
            continue
        if other := shared_ports.rival_for(view, service, port, is_resting=False):
            message = (
                f"{service.spec.name} cannot start while {other.spec.name} has its port "
                f"{port.published_port}; stop that one first"
            )
            return Refusal(FailedPrecondition.code, message)
    return None


def _port_conflict(port: PortConfig, other: Service) -> Refusal:
    is_ingress = any(p.publish_mode != "host" and p.key == port.key for p in other.ports)
    mode = "an ingress" if is_ingress else "a host-published"
    user = f"service '{other.spec.name}' ({other.id}) as {mode} port"
    return Refusal(
        InvalidInput.code,
        f"rpc error: code = InvalidArgument desc = port '{port.published_port}' is already in use "
        f"by {user}",
        About("service", (other.spec.name,), user),
    )


def free_ports(store: StoreView, own_ports: set[PortKey], protocol: str) -> Iterator[int]:
    """The ports that the cluster may choose, in the order in which it does."""
    return (
        number
        for number in range(FIRST_PORT, LAST_PORT + 1)
        if (protocol, number) not in own_ports and store.publisher((protocol, number)) is None
    )


# --- tasks --------------------------------------------------------------------------------------


def task_attachments(service: Service) -> tuple[Attachment, ...]:
    """The attachments of a new task, which have no addresses yet."""
    return tuple(replace(a, address="") for a in service.attachments)


def allocate_task_addresses(store: Store, task: Task) -> tuple[Attachment, ...] | TaskStatus:
    """Allocate a task's addresses and return its attachments; a pending status if that fails."""
    for attachment in task.attachments:
        if not attachment.address and ingress.is_full(store, attachment.network_id, store.at):
            network = store.network(attachment.network_id)
            message = f"network {attachment.network_id} is gone"
            return pending_status(
                store, task, network_full_message(store, network) if network else message
            )
    return tuple(a if a.address else _with_address(store, a, task.id) for a in task.attachments)


def pending_status(
    store: Store,
    task: Task,
    text: str,
    cause: TaskCause = TaskCause.WAITING,
    *,
    lacks_room: bool = False,
) -> TaskStatus:
    """The status of a task that cannot be placed yet, with ``text`` as the reason."""
    if task.status.err == text:
        return task.status  # a new timestamp would wake the scheduler needlessly
    status = TaskStatus(
        state=TaskState.PENDING, at=store.at, message="pending task scheduling", err=text
    )
    if store.effective_format < formats.V0_5:
        return status  # an older manager stores no cause, and all must hold the same bytes
    return replace(status, cause=cause, lacks_room=lacks_room)
