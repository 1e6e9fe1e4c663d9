"""Finds the running jobs of deployments, for which drains and reboots wait.

Such a job is often a migration. If it were cut, it would run again on half changed data.
"""

from collections.abc import Iterator

from swarmlet.control.task_template import is_sent_again
from swarmlet.model import capabilities
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.dependencies import with_all_needed
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run


def is_deployed_job(view: StoreView, service: Service) -> bool:
    """Whether a service is a job of a stack, and its tasks are not those of scheduled runs."""
    return service.spec.is_job and bool(stack_of(service.spec)) and not view.schedule(service.id)


def tasks_at_work(view: StoreView, job: Service) -> Iterator[Task]:
    """The tasks of a job that run, or may start at any moment."""
    for task in view.stopping_tasks(job.id):
        if task.running_at and may_run(view, task):
            yield task  # it may write until its grace period ends
    for task in view.active_tasks(job.id):
        if task.desired is TaskState.RUNNING and may_run(view, task):
            yield task


def jobs_by_needed_service(view: StoreView) -> dict[str, str]:
    """Map each running job of a stack, and each service that it needs, to the job's name."""
    jobs = [s for s in view.services() if is_deployed_job(view, s) and any(tasks_at_work(view, s))]
    found = {job.spec.name: job.spec.name for job in jobs}
    for job in jobs:
        for needed in filter(None, map(view.service_by_name, with_all_needed(view, job))):
            # The stack shop could name shop_eu_db, and hold a service of the stack shop_eu.
            if stack_of(needed.spec) == stack_of(job.spec):
                found.setdefault(needed.spec.name, job.spec.name)
    return found


def runs_already(view: StoreView, job: Service, spec: ServiceSpec) -> bool:
    """Whether the run that a write of this spec asks for is under way, and must not begin anew."""
    if not view.supports(capabilities.JOB_EDITS) or not is_deployed_job(view, job):
        return False
    if job.is_stopped:
        return False  # a rollback may have given it another spec than its tasks have
    is_running = any(task.is_active for task in tasks_at_work(view, job))
    return is_running and is_sent_again(view, job.spec, spec)


def describe_wait(job: str) -> str:
    """The words "the end of JOB" with how to cut it short, to follow "it waits for"."""
    return f"the end of {job}; {way_out(job)}"


def way_out(job: str) -> str:
    return f"to cut it short: swarmlet stop {job}"
