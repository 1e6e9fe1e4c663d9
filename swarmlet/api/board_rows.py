"""Objects of the cluster as rows of a dashboard (:mod:`swarmlet.model.board`). Pure."""

from swarmlet.api.backend import ManagerHealth
from swarmlet.clock import Instant
from swarmlet.control.health import ServiceHealth, total_completions
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model.board import HealthSummary, NetworkRow, NodeRow, ServiceRow, TaskRow
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Network, Node, Service, Task, TaskState
from swarmlet.model.specs import PortConfig, Resources, Role, ServiceSpec
from swarmlet.state.store import StoreView


def node_row(node: Node, health: ManagerHealth | None) -> NodeRow:
    """A node; ``health`` is that of a manager, if Raft has it."""
    description = node.description
    resources = description.resources if description else Resources()
    return NodeRow(
        id=node.id,
        name=node.hostname or node.id,
        role=node.spec.role,
        state=node.status.state,
        availability=node.spec.availability,
        manager=node.role is Role.MANAGER,
        leader=health is not None and health.leader,
        reachable=health is not None and health.reachable,
        message=node.status.message,
        addr=node.status.addr,
        engine=description.engine_version if description else "",
        nano_cpus=resources.nano_cpus,
        memory=resources.memory_bytes,
        labels=node.spec.labels,
    )


def service_row(service: Service, health: ServiceHealth) -> ServiceRow:
    """A service."""
    spec, before, update = service.spec, service.previous_spec, service.update_status
    counts, reason = health.counts, health.main_reason
    return ServiceRow(
        id=service.id,
        name=spec.name,
        mode=_mode(spec),
        wanted=total_completions(service, counts) if spec.is_job else counts.wanted,
        health=HealthSummary(
            running=counts.running,
            completed=counts.completed,
            ended=health.ended,
            updated=health.updated,
            cause=reason.cause if reason else "",
            reason=reason.message if reason else "",
        ),
        image=short_image(spec.task_template.container.image),
        version=service.written or service.version,
        created=service.created_at,
        stack=spec.labels.get(STACK_LABEL, ""),
        before=short_image(before.task_template.container.image) if before else "",
        update=update.state if update else "",
        message=update.message if update else "",
        ports=tuple(_port(port) for port in service.ports or spec.ports),
        networks=tuple(attachment.network_id for attachment in service.attachments),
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


def task_row(task: Task, template: TaskTemplate | None) -> TaskRow:
    """A task; ``template`` is that of its service, None if that was removed."""
    limits = task.spec.limits
    return TaskRow(
        id=task.id,
        service=task.service_id,
        state=task.status.state.api_name,
        desired=task.api_desired_state.api_name,
        since=_since(task),
        created=task.created_at,
        node=task.node_id,
        slot=task.number,
        image=short_image(task.spec.container.image),
        error=task.status.err,
        current=template is not None and template.is_up_to_date(task),
        nano_cpus=limits.nano_cpus,
        memory=limits.memory_bytes,
    )


def _since(task: Task) -> Instant:
    """When it reached its state: of the two that last, when managers heard of it."""
    state = task.status.state
    timestamp = task.running_at if state is TaskState.RUNNING else task.ended_at
    return timestamp or task.status.at


def network_row(network: Network, view: StoreView) -> NetworkRow:
    """A network."""
    return NetworkRow(
        id=network.id,
        name=network.spec.name,
        subnet=network.subnet,
        taken=view.allocated_addresses(network.id),
        ingress=network.spec.ingress,
        internal=network.spec.internal,
        attachable=network.spec.attachable,
        encrypted=network.spec.encrypted,
    )
