"""Overlay networks in the Engine API's form: the cluster's, and the copies that an engine has."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.api.core.json_stream import (
    Fragments,
    json_array,
    json_object,
    json_struct,
    sort_incrementally,
)
from swarmlet.api.core.shapes import rfc3339
from swarmlet.control import forwarding
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.model.api.docker.networks import (
    ApiIpam,
    ApiNetwork,
    IpamStatus,
    NetworkPeer,
    NetworkService,
    NetworkStatus,
    NetworkTask,
    SubnetUsage,
)
from swarmlet.model.json_types import JsonObject
from swarmlet.model.objects import AttachedContainer, Network, NodeState, Service, Task
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView

_OVERLAY: Final = {"Scope": "swarm", "Driver": "overlay"}


def api_network(network: Network) -> ApiNetwork:
    spec = network.spec
    addresses = replace(spec.addresses, subnet=network.subnet, gateway=network.gateway)
    return ApiNetwork(
        name=spec.name,
        id=network.id,
        created=rfc3339(network.created_at),
        scope="swarm",
        driver="overlay",
        ipam=ApiIpam(config=(addresses,)),
        internal=spec.internal,
        attachable=spec.attachable,
        ingress=spec.ingress,
        options=spec.options,
        labels=spec.labels,
    )


def predefined_network(name: str) -> ApiNetwork:
    """A network that every engine has, such as ``host``, with the scope ``swarm``.

    Clients inspect such a network before they put it in a service's spec. It is never listed.
    """
    return ApiNetwork(
        name=name,
        id=name,
        created=rfc3339(Instant(0)),
        scope="swarm",
        driver="null" if name == "none" else name,
        labels={"com.docker.swarm.predefined": "true"},
    )


def is_local_overlay(shape: JsonObject) -> bool:
    """Whether an engine's network is the local bridge of an overlay network."""
    return bool(cluster_network_id(shape))


def cluster_network_id(shape: JsonObject) -> str:
    """The ID of the overlay network that an engine's bridge represents, or ""."""
    return str((shape.get("Labels") or {}).get(NETWORK_LABEL, ""))


def local_overlay_to_json(shape: JsonObject) -> JsonObject:
    """Present an engine's bridge network as the overlay network it implements, for workers."""
    labels = {k: v for k, v in (shape.get("Labels") or {}).items() if k != NETWORK_LABEL}
    return {**shape, "Id": cluster_network_id(shape), **_OVERLAY, "Options": {}, "Labels": labels}


def node_endpoint_to_json(network: str) -> str:
    """The name of the node's load balancer endpoint, as listed among a network's containers."""
    return f"{network}-endpoint"


def containers_to_json(copy: JsonObject) -> JsonObject:
    """The ``Containers`` of an overlay network on this node, with the node's own endpoint.

    That endpoint is the load balancer. Docker shows it too while the network has a local container,
    and clients expect both.
    """
    if not copy["Containers"]:
        return {}
    [pool] = copy["IPAM"]["Config"]
    length = pool["Subnet"].partition("/")[2]
    endpoint = {
        "Name": node_endpoint_to_json(copy["Name"]),
        "EndpointID": "",
        "MacAddress": "",
        "IPv4Address": f"{pool['Gateway']}/{length}",
        "IPv6Address": "",
    }
    return {**copy["Containers"], f"lb-{copy['Name']}": endpoint}


def address_usage(network: Network, view: StoreView, now: Instant) -> NetworkStatus:
    """How many addresses of a network are in use, and how many can still be given.

    A subnet's first and last address are reserved, and count as in use.
    """
    reserved = {network.gateway, *network.spec.addresses.auxiliary_addresses.values()}
    usage = SubnetUsage(
        ips_in_use=view.allocated_addresses(network.id) + len(reserved) + 2,
        dynamic_ips_available=view.free_addresses(network.id, now),
    )
    return NetworkStatus(ipam=IpamStatus(subnets={network.subnet: usage}))


def is_used(network: Network, view: StoreView) -> bool:
    """Whether a service, a task or a container is in a network."""
    return any(view.services_in(network.id)) or view.allocated_addresses(network.id) > 0


def peers(network: Network, view: StoreView) -> Iterator[NetworkPeer | None]:
    """Yield a network's ``Peers``: nodes with a task or container in it; None for other nodes.

    The peers of the ingress network are all nodes that are not down.
    """
    for node in sorted(view.nodes(), key=lambda n: n.id):
        up = node.status.state is not NodeState.DOWN
        is_peer = (
            up if network.spec.ingress else network.id in forwarding.networks_on(view, node.id)
        )
        name = f"{node.hostname}-{node.id[:12]}"
        yield NetworkPeer(name=name, ip=node.status.addr) if is_peer else None


def network_services_to_json(network: Network, view: StoreView) -> Fragments:
    """The ``Services`` of ``network inspect --verbose``, with their addresses and tasks.

    Plain containers are listed under the service name "", as in Docker.
    """
    members = sorted(view.services_in(network.id), key=lambda s: s.spec.name)
    entries: JsonObject = {s.spec.name: _service(network, s, view) for s in members}
    attached = (c for node in view.nodes() for c in view.containers_on_node(node.id))
    standalone = sorted(attached, key=lambda c: (c.name, c.id))
    if tasks := [shape for c in standalone for shape in _endpoints(network, c, view)]:
        entries[""] = NetworkService(tasks=tuple(tasks))
    yield from json_object(entries)


def _service(network: Network, service: Service, view: StoreView) -> Fragments:
    ports = (p for p in service.ports if p.publish_mode != "host")
    entry = NetworkService(
        vip=next((a.address for a in service.attachments if a.network_id == network.id), ""),
        ports=tuple(f"Target: {p.target_port}, Publish: {p.published_port}" for p in ports),
    )
    yield from json_struct(entry, tasks=json_array(_tasks(network, service, view)))


def _tasks(network: Network, service: Service, view: StoreView) -> Iterator[NetworkTask | None]:
    for task in sort_incrementally(view.tasks_of_service(service.id), key=lambda t: (t.slot, t.id)):
        yield None
        if task is not None and not task.status.state.ended:
            yield from _endpoints(network, task, view)


def _endpoints(
    network: Network, owner: Task | AttachedContainer, view: StoreView
) -> list[NetworkTask]:
    node = view.node(owner.node_id)
    info = {"Host IP": node.status.addr} if node else {}
    return [
        NetworkTask(name=owner.name, endpoint_ip=a.address, info=info)
        for a in owner.attachments
        if a.network_id == network.id and a.address
    ]
