"""Objects of the cluster as rows of a dashboard (:mod:`swarmlet.model.board`). Pure."""

from swarmlet.api.backend import ManagerHealth
from swarmlet.clock import Instant
from swarmlet.control.health import Health, total
from swarmlet.control.template import Template
from swarmlet.model.board import HealthSummary, NetworkRow, NodeRow, ServiceRow, TaskRow
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Network, Node, Service, Task, TaskState
from swarmlet.model.specs import PortConfig, Resources, Role, ServiceSpec
from swarmlet.state.store import View


def node(of: Node, health: ManagerHealth | None) -> NodeRow:
    """A node; ``health`` is that of a manager, if Raft has it."""
    description = of.description
    resources = description.resources if description else Resources()
    return NodeRow(
        id=of.id,
        name=of.hostname or of.id,
        role=of.spec.role,
        state=of.status.state,
        availability=of.spec.availability,
        manager=of.role is Role.MANAGER,
        leader=health is not None and health.leader,
        reachable=health is not None and health.reachable,
        message=of.status.message,
        addr=of.status.addr,
        engine=description.engine_version if description else "",
        nano_cpus=resources.nano_cpus,
        memory=resources.memory_bytes,
        labels=of.spec.labels,
    )


def service(of: Service, health: Health) -> ServiceRow:
    """A service."""
    spec, before, update = of.spec, of.previous_spec, of.update_status
    counts, reason = health.counts, health.main_reason
    return ServiceRow(
        id=of.id,
        name=spec.name,
        mode=_mode(spec),
        wanted=total(of, counts) if spec.is_job else counts.wanted,
        health=HealthSummary(
            running=counts.running,
            completed=counts.completed,
            ended=health.ended,
            updated=health.updated,
            cause=reason.cause if reason else "",
            reason=reason.message if reason else "",
        ),
        image=short_image(spec.task_template.container.image),
        version=of.written or of.version,
        created=of.created_at,
        stack=spec.labels.get(STACK_LABEL, ""),
        before=short_image(before.task_template.container.image) if before else "",
        update=update.state if update else "",
        message=update.message if update else "",
        ports=tuple(_port(port) for port in of.ports or spec.ports),
        networks=tuple(attachment.network_id for attachment in of.attachments),
    )


def _mode(spec: ServiceSpec) -> str:
    kind = "global" if spec.is_global else "replicated"
    return f"{kind}-job" if spec.is_job else kind


def short_image(name: str) -> str:
    """An image as people call it: without its digest."""
    return name.partition("@sha256:")[0]


def _port(port: PortConfig) -> str:
    """``*:8080->80/tcp``, and ``host`` behind it where only nodes with a task have it."""
    text = f"*:{port.published_port or ''}->{port.target_port}/{port.protocol or 'tcp'}"
    return f"{text} host" if port.publish_mode == "host" else text


def task(of: Task, template: Template | None) -> TaskRow:
    """A task; ``template`` is that of its service, None if that was removed."""
    limits = of.spec.limits
    return TaskRow(
        id=of.id,
        service=of.service_id,
        state=of.status.state.word,
        desired=of.goal.word,
        since=_since(of),
        created=of.created_at,
        node=of.node_id,
        slot=of.number,
        image=short_image(of.spec.container.image),
        error=of.status.err,
        current=template is not None and template.fits(of),
        nano_cpus=limits.nano_cpus,
        memory=limits.memory_bytes,
    )


def _since(of: Task) -> Instant:
    """When it reached its state: of the two that last, when managers heard of it."""
    state = of.status.state
    timestamp = of.running_at if state is TaskState.RUNNING else of.ended_at
    return timestamp or of.status.at


def network(of: Network, view: View) -> NetworkRow:
    """A network."""
    return NetworkRow(
        id=of.id,
        name=of.spec.name,
        subnet=of.subnet,
        taken=view.taken_addresses(of.id),
        ingress=of.spec.ingress,
        internal=of.spec.internal,
        attachable=of.spec.attachable,
        encrypted=of.spec.encrypted,
    )
