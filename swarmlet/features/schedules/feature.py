"""``/swarmlet/jobs``: scheduled jobs and their runs."""

from collections.abc import Callable
from typing import Final, TypeVar

from swarmlet.api import streaming
from swarmlet.api.access.policy import require_changeable
from swarmlet.api.core import json_stream
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import DEPLOY, VIEW, routes
from swarmlet.control.schedules import timing as schedules
from swarmlet.control.schedules.runs import has_only_exit_code, waiting_reason
from swarmlet.control.schedules.timing import SchedulePlan
from swarmlet.errors import FailedPrecondition
from swarmlet.features.base import Feature
from swarmlet.model.json_types import Json
from swarmlet.model.objects import Service
from swarmlet.model.schedules.labels import SchedulePolicy, schedule_policy
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleStatus
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.lookup import find_service
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_T = TypeVar("_T")

#: Attempts at a change, which can conflict with the leader recording a run.
_TRIES: Final = 5


async def list_jobs(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/jobs``: the jobs, with their schedules and last runs."""
    view = await fresh_view(call)
    jobs = (
        _job_to_json(view, service, policy) if (policy := schedule_policy(service.spec)) else None
        for service in sorted(view.services(), key=lambda service: service.spec.name)
    )
    return await streaming.respond_json(call, json_stream.json_array(jobs))


async def inspect_job(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/jobs/{id}``: a job with its runs, the newest first."""
    view = await fresh_view(call)
    service, policy = _find_job(view, call.params["id"])
    status = view.schedule(service.id) or ScheduleStatus()
    runs = [_run_to_json(run) | {"Log": run.log} for run in reversed(status.runs)]
    details = {"Runs": runs, "Waiting": waiting_reason(view, service)}
    return ApiResponse(_job_to_json(view, service, policy) | details)


async def run_job(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/jobs/{id}/run``: start a run now."""
    return ApiResponse(_run_to_json(await _change(call, SchedulePlan.run_now)), 201)


async def stop_job(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/jobs/{id}/stop``: stop the runs that are under way."""
    await _change(call, lambda plan: plan.stop("at a user's request"))
    return ApiResponse()


async def suspend_job(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/jobs/{id}/suspend``: start no more scheduled runs."""
    await _change(call, lambda plan: plan.set_suspended(suspended=True))
    return ApiResponse()


async def resume_job(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/jobs/{id}/resume``: start scheduled runs again."""
    await _change(call, lambda plan: plan.set_suspended(suspended=False))
    return ApiResponse()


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
            advice=f"to run it again: swarmlet service update --force {name}",
        )
    if reason := schedules.inactive_reason(view, policy):
        raise FailedPrecondition(f"{name}: {reason}")
    return service, policy


def _job_to_json(view: StoreView, service: Service, policy: SchedulePolicy) -> Json:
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
    return {
        "ID": service.id,
        "Name": service.spec.name,
        "Schedule": policy.expression,
        "Zone": str(policy.times.zone),
        "State": state,
        "NextRun": rfc3339(due) if due else "",
        "LastRun": _run_to_json(last) if last else None,
    }


def _run_to_json(run: JobRun) -> Json:
    return {
        "Number": run.number,
        "State": run.state,
        "Times": run.times,
        "DueAt": rfc3339(run.due_at) if run.due_at else "",
        "StartedAt": rfc3339(run.started_at),
        "Duration": max(0, run.ended_at - run.started_at) if run.ended_at else None,
        "Message": run.message,
        "TimedOut": run.timed_out,
        "TaskID": run.task_id,
        "Node": run.node,
        "ExitCode": run.exit_code,
        "OnlyExitCode": has_only_exit_code(run),
    }


ROUTES: Final = routes(
    ("GET", "/swarmlet/jobs", VIEW, list_jobs),
    ("GET", "/swarmlet/jobs/{id}", VIEW, inspect_job),
    ("POST", "/swarmlet/jobs/{id}/run", DEPLOY, run_job),
    ("POST", "/swarmlet/jobs/{id}/stop", DEPLOY, stop_job),
    ("POST", "/swarmlet/jobs/{id}/suspend", DEPLOY, suspend_job),
    ("POST", "/swarmlet/jobs/{id}/resume", DEPLOY, resume_job),
)

SCHEDULES: Final = Feature(routes=ROUTES)
