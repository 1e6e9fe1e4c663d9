"""``/swarmlet/jobs``: scheduled jobs and their runs."""

from collections.abc import Callable
from typing import Final, TypeVar

from msgspec.structs import asdict

from swarmlet.api import streaming
from swarmlet.api.access.policy import require_changeable
from swarmlet.api.core import json_stream
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import typed_route
from swarmlet.control.schedules import timing as schedules
from swarmlet.control.schedules.runs import has_only_exit_code, waiting_reason
from swarmlet.control.schedules.timing import SchedulePlan
from swarmlet.errors import FailedPrecondition
from swarmlet.features.base import Feature
from swarmlet.model.api import schedules as declared
from swarmlet.model.api.schedules import JobHistory, JobReport, LoggedRun, RunReport
from swarmlet.model.api_routes import Nothing
from swarmlet.model.objects import Service
from swarmlet.model.schedules.labels import SchedulePolicy, schedule_policy
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleStatus
from swarmlet.model.stack_dialect import recreate_advice
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.lookup import find_service
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_T = TypeVar("_T")

#: Attempts at a change, which can conflict with the leader recording a run.
_TRIES: Final = 5


async def list_jobs(call: ApiCall, _: Nothing) -> ApiResponse:
    """The jobs, with their schedules and last runs."""
    view = await fresh_view(call)
    jobs = (
        _job_report(view, service, policy) if (policy := schedule_policy(service.spec)) else None
        for service in sorted(view.services(), key=lambda service: service.spec.name)
    )
    return await streaming.respond_json(call, json_stream.json_array(jobs))


async def inspect_job(call: ApiCall, _: Nothing) -> JobHistory:
    """A job with its runs, the newest first."""
    view = await fresh_view(call)
    service, policy = _find_job(view, call.params["id"])
    status = view.schedule(service.id) or ScheduleStatus()
    return JobHistory(
        **asdict(_job_report(view, service, policy)),
        runs=tuple(LoggedRun(**asdict(_run_report(r)), log=r.log) for r in reversed(status.runs)),
        waiting=waiting_reason(view, service),
    )


async def run_job(call: ApiCall, _: Nothing) -> RunReport:
    """Start a run of a scheduled job now."""
    return _run_report(await _change(call, SchedulePlan.run_now))


async def stop_job(call: ApiCall, _: Nothing) -> Nothing:
    """Stop the current runs of a scheduled job."""
    await _change(call, lambda plan: plan.stop("at a user's request"))
    return Nothing()


async def suspend_job(call: ApiCall, _: Nothing) -> Nothing:
    """Suspend a job's schedule, so that it starts no more runs."""
    await _change(call, lambda plan: plan.set_suspended(suspended=True))
    return Nothing()


async def resume_job(call: ApiCall, _: Nothing) -> Nothing:
    """Resume the suspended schedule of a job."""
    await _change(call, lambda plan: plan.set_suspended(suspended=False))
    return Nothing()


async def _change(call: ApiCall, action: Callable[[SchedulePlan], _T]) -> _T:
    async def attempt() -> _T:
        view = await fresh_view(call)
        service, policy = _find_job(view, call.params["id"])
        require_changeable(call, service)
        plan = SchedulePlan(view, service, policy, call.backend.now())
        result = action(plan)
        if commands := plan.commands():
            await call.backend.propose(*commands)
        return result

    return await retry_on_conflict(attempt, tries=_TRIES)


def _find_job(view: StoreView, reference: str) -> tuple[Service, SchedulePolicy]:
    service = find_service(view, reference)
    name, policy = service.spec.name, schedule_policy(service.spec)
    if policy is None:
        raise FailedPrecondition(
            f"service {name} has no schedule",
            advice=f"to run it again: {recreate_advice(service.spec)}",
        )
    if reason := schedules.inactive_reason(view, policy):
        raise FailedPrecondition(f"{name}: {reason}")
    return service, policy


def _job_report(view: StoreView, service: Service, policy: SchedulePolicy) -> JobReport:
    status = view.schedule(service.id) or ScheduleStatus()
    state = "running" if any(run.is_open for run in status.runs) else "scheduled"
    has_begun = any(task.running_at for task in view.active_tasks(service.id))
    if state == "running" and not has_begun and waiting_reason(view, service):
        state = "waiting"
    if schedules.inactive_reason(view, policy):
        state = "inactive"
    elif is_stopped(view, service):
        state = "stopped"
    elif policy.suspended or status.cursor.suspended:
        state = "suspended"
    due = schedules.next_run(policy, status)
    last = status.last(*set(RunState) - {RunState.RUNNING, RunState.STOPPING, RunState.SKIPPED})
    return JobReport(
        id=service.id,
        name=service.spec.name,
        schedule=policy.expression,
        zone=str(policy.times.zone),
        state=state,
        next_run=rfc3339(due) if due else "",
        last_run=_run_report(last) if last else None,
    )


def _run_report(run: JobRun) -> RunReport:
    return RunReport(
        number=run.number,
        state=run.state,
        times=run.times,
        due_at=rfc3339(run.due_at) if run.due_at else "",
        started_at=rfc3339(run.started_at),
        duration=max(0, run.ended_at - run.started_at) if run.ended_at else None,
        message=run.message,
        timed_out=run.timed_out,
        task_id=run.task_id,
        node=run.node,
        exit_code=run.exit_code,
        only_exit_code=has_only_exit_code(run),
    )


ROUTES: Final = (
    typed_route(declared.LIST, list_jobs),
    typed_route(declared.SHOW, inspect_job),
    typed_route(declared.RUN, run_job),
    typed_route(declared.STOP, stop_job),
    typed_route(declared.SUSPEND, suspend_job),
    typed_route(declared.RESUME, resume_job),
)

SCHEDULES: Final = Feature(routes=ROUTES)
