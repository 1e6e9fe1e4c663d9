"""The writes that carry out one step of a plan, on its service as that is now."""

from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.control import admission, restart, updater
from swarmlet.control.access import verdict as access
from swarmlet.control.access.denials import Denial, describe
from swarmlet.control.autoscaling.edits import edited_spec
from swarmlet.control.images import logins
from swarmlet.control.stacks.conditions import is_at_work
from swarmlet.errors import AlreadyExists, InvalidInput, NotAllowed, NotFound
from swarmlet.model.kept_containers import latest_force_update, restarted
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepAction, StepEffect
from swarmlet.runtime.clock import Instant
from swarmlet.state.access import grants_of
from swarmlet.state.commands import DeleteService, PutService, ServiceWrite, SetStopped
from swarmlet.state.sidecars import main_of
from swarmlet.state.stacks.deployments import latest
from swarmlet.state.store import StoreView

#: A larger service fits into no entry of the log, and its step would be proposed for ever.
MAX_SERVICE_BYTES: Final = 1016 * 1024


class StepWrites(NamedTuple):
    effect: StepEffect
    writes: tuple[ServiceWrite, ...] = ()


def writes_of(view: StoreView, plan: Plan, step: PlanStep, new_id: str, now: Instant) -> StepWrites:
    """Build the commands for one step of a plan.

    Raises SwarmletError if the cluster no longer accepts the step.
    """
    if step.action in {StepAction.STOP, StepAction.REMOVE}:
        return _end(view, plan, step)
    old = view.service_by_name(step.service)
    spec = decode_spec(step.spec)
    if old is None:
        if step.service_id or spec is None:
            raise NotFound(f"somebody has removed service {step.service}")
        new = Service(id=new_id, spec=spec, registry_auth=step.registry_auth)
        new = replace(new, update_status=updater.status_of_new_sidecar(view, new, now))
        # A sidecar runs whenever its main service does.
        stays_stopped = step.action is StepAction.IDLE and not is_sidecar(spec)
        put = replace(_put(view, plan, new, None), is_stopped=stays_stopped)
        return StepWrites(StepEffect.CREATED, (put,))
    if spec is not None and stack_of(old.spec) != stack_of(spec):
        raise AlreadyExists(f"a service outside the stack has the name {step.service} now")
    if step.action is StepAction.IDLE:
        return StepWrites(StepEffect.UNCHANGED)
    effect, writes = _update(view, plan, step, old, now)
    if step.starts or old.id in view.held_for_jobs or _was_cut_for(view, plan, old):
        # After the update, or the old version would run once more.
        writes += (SetStopped(id=old.id, is_stopped=False),)
    return StepWrites(effect, writes)


def _was_cut_for(view: StoreView, plan: Plan, job: Service) -> bool:
    """Whether a user has stopped a job's earlier run, so that this deployment need not wait."""
    if plan.kind is not PlanKind.DEPLOYMENT or job.id not in view.stopped:
        return False
    if not is_unscheduled_job(job.spec):
        return False
    changed = (task for task in view.tasks_of_service(job.id) if task.version > plan.began_index)
    return not all(map(restart.ended_by_itself, changed))


def _end(view: StoreView, plan: Plan, step: PlanStep) -> StepWrites:
    service = view.service(step.service_id)
    if service is None:
        return StepWrites(StepEffect.UNCHANGED)
    if plan.by_deployer:
        _refuse(access.judge_removals(view, [service]))
    if step.action is StepAction.REMOVE:
        removal = DeleteService(id=service.id, author=plan.author, deployment=plan.id)
        return StepWrites(StepEffect.REMOVED, (removal,))
    if main_of(view, service):
        return StepWrites(StepEffect.STOPPED)  # it ends with its main service
    return StepWrites(StepEffect.STOPPED, (SetStopped(id=service.id, is_stopped=True),))


def _update(view: StoreView, plan: Plan, step: PlanStep, old: Service, now: Instant) -> StepWrites:
    spec = _next_spec(view, plan, step, old)
    if spec is None:
        renewed = logins.with_login(old, step.registry_auth) if step.registry_auth else old
        if renewed == old:
            return StepWrites(StepEffect.UNCHANGED)
        login = PutService(service=renewed, expect=old.version, keeps_execution=old.spec.is_job)
        return StepWrites(StepEffect.UNCHANGED, (login,))
    spec, scaling = edited_spec(old, spec, now)
    new = replace(updater.with_new_spec(old, spec, view, now), scaling=scaling)
    if step.registry_auth:
        new = logins.with_login(new, step.registry_auth)
    elif not logins.keeps_login(old.spec, spec, by_deployer=plan.by_deployer):
        new = replace(new, registry_auth="")
    return StepWrites(StepEffect.UPDATED, (_put(view, plan, new, old),))


def _next_spec(view: StoreView, plan: Plan, step: PlanStep, old: Service) -> ServiceSpec | None:
    """The spec that a step gives to an existing service; None if that keeps its spec and tasks."""
    if is_at_work(view, old):
        return None  # a plan with another version of the job has waited for its end
    if not step.writes:
        reruns = step.starts and step.reruns_if_ended and _has_ended(view, old)
        return _restarted_at_once(old.spec) if reruns else None
    spec = decode_spec(step.spec)
    is_outdated = plan.kind is not PlanKind.DEPLOYMENT and old.written > plan.began_index
    if spec is None or is_outdated:
        # A restart must not undo what somebody has written since.
        return _restarted_at_once(old.spec)
    # A counter that went back would replace the tasks that somebody has just restarted.
    forced = latest_force_update(spec.task_template, old.spec.task_template)
    return replace(spec, task_template=replace(spec.task_template, force_update=forced))


def _restarted_at_once(spec: ServiceSpec) -> ServiceSpec:
    # The version is the same, so no canary need prove it, or wait for a promotion.
    promotion = {PROMOTE.name: "full"} if STEPS.name in spec.labels else {}
    return replace(restarted(spec), labels=spec.labels | promotion)


def _has_ended(view: StoreView, service: Service) -> bool:
    """Whether a stopped service must run again, since a task had completed before the stop."""
    if service.spec.is_job:
        return False
    slots = map(view.tasks_in_slot, view.unsteady_slots(service.id))
    attempts = list(filter(None, map(restart.newest_attempt, slots)))
    if service.is_paused and not all(map(restart.ended_by_itself, attempts)):
        return False  # a new run would give the failed version to the replicas that were spared
    return any(task.status.state is TaskState.COMPLETE for task in attempts)


def _put(view: StoreView, plan: Plan, new: Service, old: Service | None) -> PutService:
    """Build the command that writes a plan's service, after checking the service again.

    What was allowed at the handover may have been forbidden since.
    """
    stack = stack_of(new.spec)
    if len(msgspec.msgpack.encode(new)) > MAX_SERVICE_BYTES:
        raise InvalidInput(
            f"service {new.spec.name} and its previous version have over 1 MB of settings; "
            "move large values into configs"
        )
    admission.check(view, new.spec, old, {})
    if plan.by_deployer:
        _refuse(access.judge_writes(view, stack, [new]))
    last = latest(view, stack)
    # A plain restart counts as a change by hand, and so hides no earlier one from a deployment.
    is_version = plan.kind is PlanKind.DEPLOYMENT or (last is not None and last.id == plan.id)
    return PutService(
        service=new,
        expect=old.version if old else 0,
        author=plan.author,
        deployment=plan.id if is_version else "",
        grants_version=grants_of(view, stack).version if plan.by_deployer else None,
    )


def _refuse(denials: list[Denial]) -> None:
    if denials:
        raise NotAllowed(describe(denials[:1]))
