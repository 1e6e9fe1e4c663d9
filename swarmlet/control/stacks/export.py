"""Collects what the containers of a stack get, so that they can run without the cluster."""

from collections.abc import Collection, Sequence

from swarmlet.control import running_jobs
from swarmlet.control.outcomes.incidents import CRASH_GAP
from swarmlet.control.stacks.turns import services_with_one_offs
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.stacks import ExportedReplica, ExportedService, StackExport
from swarmlet.model.autoscaling import scaling_policy
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.objects import Config, Node, Secret, Service, TaskState
from swarmlet.model.secret_files import files_of
from swarmlet.model.specs import Platform
from swarmlet.model.template_expansion import (
    TemplateContext,
    expand_spec,
    has_templates,
    render_file,
)
from swarmlet.model.templates import BadTemplate
from swarmlet.runtime.clock import Instant
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import has_completed


def stack_export(view: StoreView, services: Sequence[Service], now: Instant) -> StackExport:
    """Collect these services with their secrets, configs and networks, for an export.

    Raises FailedPrecondition.
    """
    with_one_offs = set(services_with_one_offs(view))
    for service in services:
        if running_jobs.is_deployed_job(view, service):
            _require_not_at_work(view, service, with_one_offs)
    targets = {each.target for service in services for each in service.spec.effective_networks}
    found = {target: view.network(target) or view.network_by_name(target) for target in targets}
    ordered = sorted(services, key=lambda service: service.spec.name)
    return StackExport(
        services=tuple(_exported(view, service, with_one_offs, now) for service in ordered),
        networks={target: network.spec for target, network in found.items() if network},
    )


def _require_not_at_work(view: StoreView, job: Service, with_one_offs: Collection[str]) -> None:
    """Refuse a running job, which may be a migration. It can outlive its deployment."""
    name = job.spec.name
    if job.id in with_one_offs:
        raise FailedPrecondition(
            f"somebody runs the job {name} by hand, so the export could get half changed data",
            advice="export again when that one-off has ended",
        )
    if any(running_jobs.tasks_at_work(view, job)):
        raise FailedPrecondition(
            f"the job {name} is at work, so the export could get half changed data",
            advice=f"wait for {running_jobs.describe_wait(name)}",
        )


def _is_unfinished_job(view: StoreView, service: Service) -> bool:
    if not running_jobs.is_deployed_job(view, service) or has_completed(view, service):
        return False
    # A rollback gives a job a version that has never run, so only its last run counts.
    return _state_of_last_run(view, service) not in {None, TaskState.COMPLETE}


def _is_failing(view: StoreView, service: Service, now: Instant) -> bool:
    last = _state_of_last_run(view, service)
    if service.spec.is_job or last is TaskState.COMPLETE:
        return False
    wanted = list(view.active_tasks(service.id))
    none_comes_up = bool(wanted) and not any(task.is_up for task in wanted)
    # Between two failures, a task may run for a moment, or the slot may be empty. But a task that
    # has run for long has shown that its version works.
    has_just_failed = any(
        task.status.state in {TaskState.FAILED, TaskState.REJECTED}
        and task.spec.container == service.spec.template.container
        and now - task.ended_at < CRASH_GAP
        and task.ended_at - (task.running_at or task.ended_at) < CRASH_GAP
        for task in view.tasks_of_service(service.id)
    )
    return last is TaskState.FAILED or none_comes_up or has_just_failed


def _state_of_last_run(view: StoreView, service: Service) -> TaskState | None:
    """The state of the newest task whose program has started; None if there is none."""
    ends = (TaskState.COMPLETE, TaskState.FAILED)
    runs = [t for t in view.tasks_of_service(service.id) if t.running_at or t.status.state in ends]
    return max(runs, key=lambda task: task.created_at).status.state if runs else None


def _exported(
    view: StoreView, service: Service, with_one_offs: Collection[str], now: Instant
) -> ExportedService:
    container = service.spec.template.container
    stored: dict[str, Secret | Config] = {}
    for file in files_of(container):
        payload = view.secrets.get(file.ident) or view.configs.get(file.ident)
        if payload is None:
            raise FailedPrecondition(f"{file.kind} {file.name} of {service.spec.name} is missing")
        stored[file.ident] = payload
    payloads = {ident: payload.data for ident, payload in stored.items()}
    templated = {ident for ident, payload in stored.items() if payload.spec.templating}

    def replica(context: TemplateContext) -> ExportedReplica:
        expanded = expand_spec(container, context)
        data = payloads | {i: render_file(i, payloads, expanded, context) for i in templated}
        files = {file.path: data[file.ident] for file in files_of(container)}
        return ExportedReplica(container=expanded, files=files)

    contexts = _contexts(view, service)
    may_differ = templated or has_templates(container)
    try:
        replicas = tuple(map(replica, contexts if may_differ else contexts[:1]))
    except BadTemplate as exc:
        raise FailedPrecondition(f"a template of {service.spec.name} fails: {exc}") from exc
    are_equal = all(each == replicas[0] for each in replicas)
    return ExportedService(
        spec=service.spec,
        replicas=replicas[:1] if are_equal else replicas,
        architecture=normalize_architecture(contexts[0].platform.architecture),
        is_unfinished_job=_is_unfinished_job(view, service),
        is_failing=_is_failing(view, service, now),
        has_one_off=service.id in with_one_offs,
    )


def _contexts(view: StoreView, service: Service) -> list[TemplateContext]:
    """The values for the templates of each replica; at least one, even if none is wanted."""
    main = main_of(view, service) or service
    tasks = sorted(view.tasks_of_service(main.id), key=lambda t: (t.is_active, t.created_at))
    placed = [task for task in tasks if task.node_id]
    if main.spec.is_global and placed:
        node_ids = sorted({task.node_id for task in placed})
        return [_context(service, 0, view.node(node_id)) for node_id in node_ids]
    latest = {task.slot: task.node_id for task in placed}
    # After scaling down, the slots that run need not be the first ones, and volumes follow them.
    # A stopped service starts again in the slots of its last tasks.
    used = [task.slot for task in reversed(tasks) if task.desired < TaskState.REMOVE]
    policy = scaling_policy(main.spec)
    count = main.spec.replicas or (policy.clamp(1) if policy else 1)
    slots = list(dict.fromkeys([*used, *range(1, count + 1)]))[:count]
    return [_context(service, slot, view.node(latest.get(slot, ""))) for slot in sorted(slots)]


def _context(service: Service, slot: int, node: Node | None) -> TemplateContext:
    node_id = node.id if node else ""
    return TemplateContext(
        service_id=service.id,
        service_name=service.spec.name,
        labels=service.spec.labels,
        node_id=node_id,
        hostname=node.hostname if node else "",
        platform=node.description.platform if node and node.description else Platform(),
        task_id=f"{service.id}{slot or node_id}",
        task_name=f"{service.spec.name}.{slot or node_id}",
        slot=slot,
        job=service.spec.is_job,
    )
