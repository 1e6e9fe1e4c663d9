"""What of the cluster's state each node forwards by: objects to records, and who needs which.

A node gets the records of the networks that its own tasks and containers are in, and of everything
that is published (any node takes a client's packet to any published service). All nodes and
networks are told to all: there are few, and they change seldom.
"""

from typing import Final

from swarmlet.model.expansion import Facts, fill
from swarmlet.model.forwarding import (
    MAX_WEIGHT,
    PUBLISH_ADDRESS_LABEL,
    STICKY_LABEL,
    WEIGHT_LABEL,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    Reach,
    Record,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.objects import (
    AttachedContainer,
    Network,
    Node,
    NodeState,
    Service,
    Task,
    TaskState,
)
from swarmlet.model.specs import Platform
from swarmlet.model.templates import BadTemplate, Scope, is_template
from swarmlet.state.store import View

#: The topics that all nodes subscribe to. Every other topic is the identifier of a network.
TOPOLOGY: Final = "*topology"
PUBLISHED: Final = "*published"

_REACH: Final = {NodeState.DOWN: Reach.LOST, NodeState.DISCONNECTED: Reach.SUSPECT}


def peer(node: Node) -> PeerRecord | None:
    """A node that packets can be sent to; None before its address is known."""
    if not node.number or not node.status.addr:
        return None
    description = node.description
    return PeerRecord(
        id=node.id,
        number=node.number,
        addr=(description.data_addr if description else "") or node.status.addr,
        reach=_REACH.get(node.status.state, Reach.READY),
        hostname=node.hostname,
        tunnel=description.tunnel if description else None,
    )


def network(of: Network) -> NetworkRecord:
    """A network."""
    return NetworkRecord(
        id=of.id,
        name=of.spec.name,
        subnet=of.subnet,
        gateway=of.gateway,
        internal=of.spec.internal,
        encrypted=of.spec.encrypted,
        attachable=of.spec.attachable and not of.spec.ingress,
        ingress=of.spec.ingress,
        mtu=of.spec.mtu,
    )


def service(of: Service) -> ServiceRecord | None:
    """A service that has a network; None for others."""
    if not of.attachments:
        return None
    ports = tuple(
        PublishedPort(port.protocol or "tcp", port.published_port, port.target_port)
        for port in of.ports
        if port.publish_mode != "host"
    )
    return ServiceRecord(
        id=of.id,
        name=of.spec.name,
        attachments=of.attachments,
        ports=ports,
        sticky=of.spec.labels.get(STICKY_LABEL) == "client-ip",
        publish_address=of.spec.labels.get(PUBLISH_ADDRESS_LABEL, ""),
    )


def task(view: View, of: Task) -> TaskRecord | None:
    """A task that has addresses and has not ended; None for others."""
    host = view.node(of.node_id)
    if host is None or of.status.state.ended or not any(a.address for a in of.attachments):
        return None
    return TaskRecord(
        id=of.id,
        service_id=of.service_id,
        name=of.name,
        slot=of.slot,
        node=host.number,
        hostname=_hostname(view, of, host) or _default_hostname(of),
        attachments=of.attachments,
        serving=serves(of),
        weight=_weight(of),
    )


def container(view: View, of: AttachedContainer) -> TaskRecord | None:
    """An attached container; all is ready for it before it runs."""
    host = view.node(of.node_id)
    return container_on(of, host.number) if host else None


def container_on(of: AttachedContainer, number: int) -> TaskRecord:
    """An attached container on the node of that number."""
    return TaskRecord(
        id=of.id,
        service_id="",
        name=of.name,
        node=number,
        hostname=of.hostname,
        attachments=of.attachments,
        serving=of.running,
        container_id=of.container_id,
    )


def _hostname(view: View, of: Task, host: Node) -> str:
    """The one that was asked for; a template is filled in as the node does it."""
    hostname = of.spec.container.hostname
    if not is_template(hostname):
        return hostname
    owner = view.service(of.service_id)
    facts = Facts(
        service_id=of.service_id,
        service_name=of.service_name,
        labels=owner.spec.labels if owner else {},
        node_id=of.node_id,
        hostname=host.hostname,
        platform=host.description.platform if host.description else Platform(),
        task_id=of.id,
        task_name=of.name,
        slot=of.slot,
        job=of.job_iteration is not None,
    )
    try:
        return fill(hostname, Scope(facts.fields))
    except BadTemplate:
        return ""  # no container comes of it


def _default_hostname(of: Task) -> str:
    """What a container calls itself unless told otherwise: programs tell it to their peers."""
    return of.container_id[:SHORT_ID]


def serves(of: Task) -> bool:
    """Whether new connections may go to a task: it runs, is healthy, and shall go on."""
    runs = of.status.state is TaskState.RUNNING and not of.status.halted
    return runs and of.desired <= TaskState.RUNNING


def is_stopping(of: Task) -> bool:
    """Whether a task is to stop and still answers connections."""
    runs = of.status.state is TaskState.RUNNING and not of.status.halted
    return runs and of.desired > TaskState.RUNNING


def _weight(of: Task) -> int:
    text = of.spec.container.labels.get(WEIGHT_LABEL, "1")
    return min(int(text), MAX_WEIGHT) if text.isascii() and text.isdigit() else 1


def networks_on(view: View, node_id: str) -> frozenset[str]:
    """The networks that a node takes part in: those of its containers, and of its living tasks."""
    tasks = (t.attachments for t in view.tasks_on_node(node_id) if not t.status.state.ended)
    container_attachments = (c.attachments for c in view.containers_on_node(node_id))
    return frozenset(
        attachment.network_id
        for attachments in (*tasks, *container_attachments)
        for attachment in attachments
        if attachment.address
    )


def is_published(of: Service | None) -> bool:
    """Whether every node forwards to a service."""
    return of is not None and any(port.publish_mode != "host" for port in of.ports)


def record(view: View, ident: str) -> Record | None:
    """The record of an object of any kind, if it has one."""
    if stored_task := view.task(ident):
        return task(view, stored_task)
    if attached := view.container(ident):
        return container(view, attached)
    if stored_service := view.service(ident):
        return service(stored_service)
    if node := view.node(ident):
        return peer(node)
    overlay = view.network(ident)
    return network(overlay) if overlay else None


def topics(view: View, of: Record) -> tuple[str, ...]:
    """A node needs a record if it subscribes to one of these."""
    if not isinstance(of, TaskRecord | ServiceRecord):
        return (TOPOLOGY,)
    if is_published(view.service(of.service_id if isinstance(of, TaskRecord) else of.id)):
        return (PUBLISHED,)
    return tuple(attachment.network_id for attachment in of.attachments)


def subscriptions(view: View, node_id: str) -> frozenset[str]:
    """The topics that a node needs."""
    return networks_on(view, node_id) | {TOPOLOGY, PUBLISHED}
