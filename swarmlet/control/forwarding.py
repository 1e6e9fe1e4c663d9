"""Builds forwarding records from the state, and decides which node needs which of them.

A node gets the records of the networks that its own tasks and containers are in, and of everything
that is published (any node takes a client's packet to any published service). All nodes and
networks are sent to every node: there are few, and they seldom change. So are network policies.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmlet.control.gaps import is_in_gap
from swarmlet.control.host_shutdown import starts_successor_first
from swarmlet.control.https.route_notes import passwords_of
from swarmlet.control.network_policies.records import policy_record
from swarmlet.model import capabilities
from swarmlet.model.allowed_clients import allowed_ranges
from swarmlet.model.autoscaling import is_load_balanced, is_switched_off, scaling_policy
from swarmlet.model.basic_labels import LINKS, STICKY, WEIGHT
from swarmlet.model.encryption import Encryption, encryption_of
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingRecord,
    NetworkRecord,
    PeerRecord,
    PortGroup,
    PublishedPort,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.https.older_options import readable_by_all_nodes
from swarmlet.model.https.routes import CANARY_HEADER, RouteRecord, is_near_guard
from swarmlet.model.https.settings import (
    NOTICE,
    PROXY_PROTOCOL,
    TRUSTED_HEADERS,
    TRUSTED_PROXIES,
    runs_proxy,
)
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.naming import SLOT_TEMPLATE
from swarmlet.model.objects import (
    AttachedContainer,
    Network,
    Node,
    NodeState,
    Service,
    Task,
    TaskState,
    container_record_on,
)
from swarmlet.model.publish_addresses import (
    ANY_IPV4,
    EVERYWHERE,
    RELAY_TARGET,
    PublishAddresses,
    publish_addresses,
)
from swarmlet.model.serving import is_optional
from swarmlet.model.specs import Platform, PortConfig
from swarmlet.model.template_expansion import TemplateContext, expand_text, is_template
from swarmlet.model.templates import BadTemplate, TemplateScope
from swarmlet.state.access import enforced_attachments
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: The topics that all nodes subscribe to. Every other topic is the identifier of a network.
TOPOLOGY: Final = "*topology"
PUBLISHED: Final = "*published"

_REACH: Final = {NodeState.DOWN: Reachability.LOST, NodeState.DISCONNECTED: Reachability.SUSPECT}


def cluster_encryption(view: StoreView) -> Encryption:
    """The level of cluster-wide encryption; off while a manager runs an older version."""
    if view.cluster is None or not view.supports(capabilities.ENCRYPTION):
        return Encryption.OFF
    return encryption_of(view.cluster.spec.labels)


def peer_record(node: Node, encryption: Encryption = Encryption.OFF) -> PeerRecord | None:
    """The forwarding record of a node; None until its address is known."""
    if not node.number or not node.status.addr:
        return None
    description = node.description
    return PeerRecord(
        id=node.id,
        number=node.number,
        addr=(description.data_addr if description else "") or node.status.addr,
        reach=_REACH.get(node.status.state, Reachability.READY),
        hostname=node.hostname,
        tunnel=description.tunnel if description else None,
        network_version=description.network_version if description else 0,
        behind_nat=node.behind_nat,
        encryption=encryption,
        awaited=node.is_awaited,
    )


def _with_proxy_settings(view: StoreView, node: Node, record: PeerRecord) -> PeerRecord:
    labels = view.cluster_labels
    return replace(
        record,
        no_proxy=not runs_proxy(labels, node),
        trusted_proxies=TRUSTED_PROXIES.get(labels, ()),
        trusted_headers=TRUSTED_HEADERS.get(labels, ()),
        balancers=PROXY_PROTOCOL.get(labels, ()),
        drained=node.is_drained,
        notice=NOTICE.read(labels),
    )


def network_record(network: Network) -> NetworkRecord:
    return NetworkRecord(
        id=network.id,
        name=network.spec.name,
        subnet=network.subnet,
        gateway=network.gateway,
        internal=network.spec.internal,
        encrypted=network.spec.encrypted,
        attachable=network.spec.attachable and not network.spec.ingress,
        ingress=network.spec.ingress,
        mtu=network.spec.mtu,
    )


def service_record(service: Service, routes: tuple[RouteRecord, ...] = ()) -> ServiceRecord | None:
    """The forwarding record of a service with its routes; None if it is in no network."""
    if not service.attachments:
        return None
    ports = tuple(
        PublishedPort(*port.key, port.target_port, allowed_ranges(service.spec.labels, *port.key))
        for port in service.ports
        if port.publish_mode != "host"
    )
    scaling = scaling_policy(service.spec)
    record = ServiceRecord(
        id=service.id,
        name=service.spec.name,
        attachments=service.attachments,
        ports=ports,
        sticky=STICKY.read(service.spec.labels) == "client-ip",
        metered=bool(service.release or (scaling and scaling.needs_traffic)),
        on_demand=scaling is not None and scaling.sleeps and is_load_balanced(service.spec),
        release=service.release.canary_version if service.release else 0,
        canary_share=service.release.share if service.release else 0,
        routes=routes,
        canary_header=CANARY_HEADER.read(service.spec.labels) if routes else None,
        stopped=bool(routes) and is_switched_off(service.spec),
        starts_first=starts_successor_first(service.spec),
        links=LINKS.get(service.spec.labels, ()),
    )
    return published_at(record, service.spec.labels)


def published_at(record: ServiceRecord, labels: Mapping[str, str]) -> ServiceRecord:
    """A service's record with the publish addresses from these labels."""
    by_addresses: dict[PublishAddresses, list[PublishedPort]] = {}
    for port in record.ports:
        addresses = publish_addresses(labels, (port.protocol, port.published))
        by_addresses.setdefault(addresses, []).append(port)
    usual = publish_addresses(labels)
    common = _port_group(usual, by_addresses.pop(usual, []))
    return replace(
        record,
        ports=common.ports,
        publish_address=common.publish_address,
        ipv6_address=common.ipv6_address,
        ipv4_only=common.ipv4_only,
        ports_apart=tuple(_port_group(*group) for group in by_addresses.items()),
    )


def _port_group(addresses: PublishAddresses, ports: list[PublishedPort]) -> PortGroup:
    if addresses == EVERYWHERE:
        return PortGroup(tuple(ports))
    return PortGroup(
        tuple(ports),
        # With the relay's address here, older nodes also close the ports to IPv4 clients.
        publish_address="" if addresses.ipv4 == ANY_IPV4 else addresses.ipv4 or RELAY_TARGET,
        ipv6_address=addresses.ipv6,
        ipv4_only=addresses == (ANY_IPV4, ""),
    )


def task_record(view: StoreView, task: Task) -> TaskRecord | None:
    """The forwarding record of a task; None if it has no address or has ended."""
    host = view.node(task.node_id)
    if host is None or task.status.state.ended or not any(a.address for a in task.attachments):
        return None
    service = view.service(task.service_id)
    is_canary = service is not None and service.is_canary(task)
    no_process = task.status.state < TaskState.STARTING or task.status.halted
    is_ready_optional = is_optional(task.spec)
    # A task that is about to stop would lose requests, which could wait for its successor.
    stays = task.is_active and not (is_canary or host.is_shutting_down)
    return TaskRecord(
        id=task.id,
        service_id=task.service_id,
        name=task.name,
        slot=task.slot,
        node=host.number,
        hostname=_task_hostname(view, task, host) or _default_hostname(task),
        attachments=tuple(_with_slot(each, task) for each in enforced_attachments(view, task)),
        serving=task.serves and not task.status.stands_by,
        weight=0 if is_canary else _task_weight(task),
        canary_weight=_task_weight(task) if is_canary else 0,
        no_process=no_process and bool(task.hostname or task.spec.container.hostname),
        listens=task.status.listens or ()
        if task.serves and view.routes.of(task.service_id)
        else (),
        is_ready_optional=is_ready_optional,
        fills_in=is_ready_optional and stays and not (no_process or task.serves),
    )


def _with_slot(attachment: Attachment, task: Task) -> Attachment:
    """An attachment in whose aliases the task's number has replaced its template."""
    if not any(SLOT_TEMPLATE in alias for alias in attachment.aliases):
        return attachment
    aliases = (alias.replace(SLOT_TEMPLATE, str(task.number)) for alias in attachment.aliases)
    return replace(attachment, aliases=tuple(aliases))


def container_record(view: StoreView, attached: AttachedContainer) -> TaskRecord | None:
    """The forwarding record of a plain container, even before it runs; None without its node."""
    host = view.node(attached.node_id)
    return container_record_on(attached, host.number) if host else None


def _task_hostname(view: StoreView, task: Task, host: Node) -> str:
    """The hostname from a task's spec, with a template expanded as its node does it."""
    hostname = task.hostname or task.spec.container.hostname
    if not is_template(hostname):
        return hostname
    owner = view.service(task.service_id)
    context = TemplateContext(
        service_id=task.service_id,
        service_name=task.service_name,
        labels=owner.spec.labels if owner else {},
        node_id=task.node_id,
        hostname=host.hostname,
        platform=host.description.platform if host.description else Platform(),
        task_id=task.id,
        task_name=task.name,
        slot=task.slot,
        job=task.job_iteration is not None,
    )
    try:
        return expand_text(hostname, TemplateScope(context.fields))
    except BadTemplate:
        return ""  # the node will reject the task


def _default_hostname(task: Task) -> str:
    """The engine's default hostname of a container, which programs may send to their peers."""
    return task.container_id[:SHORT_ID]


def is_stopping(task: Task) -> bool:
    """Whether a task is marked for shutdown but still runs and answers connections."""
    runs = task.is_up
    return runs and task.desired > TaskState.RUNNING


def _task_weight(task: Task) -> int:
    return WEIGHT.get(task.spec.container.labels, 1)


def networks_on(view: StoreView, node_id: str) -> frozenset[str]:
    """The networks of a node's plain containers and of its tasks that have not ended."""
    containers = view.containers_on_node(node_id)
    network_ids = {a.network_id for c in containers for a in c.attachments if a.address}
    for task in view.tasks_on_node(node_id):
        for a in task.attachments:
            if a.network_id not in network_ids and a.address and not task.status.state.ended:
                network_ids.add(a.network_id)
    return frozenset(network_ids)


def is_published(view: StoreView, service: Service | None) -> bool:
    """Whether every node forwards clients to a service: by the routing mesh or an HTTP route."""
    if service is None:
        return False
    return any(port.publish_mode != "host" for port in service.ports) or bool(
        view.routes.of(service.id)
    )


def find_record(view: StoreView, ident: str) -> ForwardingRecord | None:
    """The forwarding record of the task, container, service, node or network with this ID."""
    if stored_task := view.task(ident):
        return task_record(view, stored_task)
    if attached := view.container(ident):
        return container_record(view, attached)
    if view.service(ident) or view.removed_labels(ident):
        return _service_with_policy(view, ident)
    if node := view.node(ident):
        peer = peer_record(node, cluster_encryption(view))
        return _with_proxy_settings(view, node, peer) if peer else None
    overlay = view.network(ident)
    if overlay is None:
        return None
    record = network_record(overlay)
    return replace(record, internal=True) if view.is_rehearsal else record


def _routes_for_nodes(view: StoreView, service_id: str) -> Iterator[RouteRecord]:
    routes = view.routes.of(service_id)
    for route in map(readable_by_all_nodes, routes):
        if is_near_guard(route, routes, view.routes.guarded_names()):
            passwords = passwords_of(view, service_id, route.labels)
            yield replace(route, port=0, guarded_port=route.port, passwords=passwords)
        else:
            yield route


def _is_lent(view: StoreView, service: Service, port: PortConfig) -> bool:
    """Whether a port of a stopped service leads to another service of its stack for now."""
    publisher = view.publisher(port.key)
    return publisher is not None and publisher.id != service.id


def _service_with_policy(view: StoreView, ident: str) -> ServiceRecord | None:
    service = view.service(ident)
    guarded = policy_record(view, ident)
    if service is not None:
        ports = tuple(port for port in service.ports if not _is_lent(view, service, port))
        service = replace(service, attachments=enforced_attachments(view, service), ports=ports)
    record = service_record(service, tuple(_routes_for_nodes(view, ident))) if service else None
    if record and service and is_stopped(view, service):
        # No task will come, so clients are refused at once.
        record = replace(record, on_demand=False, stopped=bool(record.routes))
    elif record and service and is_in_gap(view, service):
        record = replace(record, in_gap=True)
    if record and guarded:
        return replace(record, policy=guarded.policy, host_ports=guarded.host_ports)
    return record or guarded


def topics(view: StoreView, record: ForwardingRecord) -> tuple[str, ...]:
    """The topics of a record. A node receives the record if it subscribes to one of them."""
    if not isinstance(record, TaskRecord | ServiceRecord):
        return (TOPOLOGY,)
    if isinstance(record, TaskRecord) and record.is_one_off:
        return (TOPOLOGY,)  # its own node needs it, even if it is in no network
    service_id = record.service_id if isinstance(record, TaskRecord) else record.id
    if is_published(view, view.service(service_id)):
        return (PUBLISHED,)
    if isinstance(record, ServiceRecord) and (record.policy or record.host_ports):
        return (TOPOLOGY,)
    return tuple(attachment.network_id for attachment in record.attachments)


def subscriptions(view: StoreView, node_id: str) -> frozenset[str]:
    """The topics of forwarding records that a node subscribes to."""
    return networks_on(view, node_id) | {TOPOLOGY, PUBLISHED}
