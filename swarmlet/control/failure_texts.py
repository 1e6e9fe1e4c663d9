"""The failures of tasks and updates in plain words, for the list of problems.

Their stored messages keep Docker's wording, and name a task by its ID. These name its slot.
"""

from functools import partial

from msgspec.structs import replace

from swarmlet.control.evictions import slot_name
from swarmlet.model import causes, older_texts
from swarmlet.model.naming import without_task_prefix
from swarmlet.model.objects import Revision, Task, UpdateStatus
from swarmlet.model.update_states import UpdateState
from swarmlet.state.store import StoreView


def without_docker_prefix(task: Task) -> Task:
    """A copy of a task without Docker's prefix, such as ``task:``, in its error."""
    return replace(task, status=replace(task.status, err=without_task_prefix(task.status.err)))


def of_update(view: StoreView, status: UpdateStatus) -> str:
    """Why an update has paused or rolls back."""
    if status.cause is None:
        return of_older_text(view, status.message)
    return causes.update_reason(status, _task_name(view, status.failed_task))


def of_rollback(view: StoreView, revision: Revision) -> str:
    """Why a service went back to an earlier spec."""
    status = UpdateStatus(
        state=UpdateState.ROLLBACK_STARTED,
        started_at=revision.at,
        message=revision.reason,
        cause=revision.cause,
        failed_task=revision.failed_task,
        reason=revision.plain_reason,
    )
    return of_update(view, status)


def of_older_text(view: StoreView, message: str) -> str:
    """Reword a failure of which only the message is stored, as in formats before 9."""
    return older_texts.plain_failure(message, partial(_task_name, view))


def _task_name(view: StoreView, task_id: str) -> str:
    task = view.task(task_id)
    return slot_name(task) if task else "a task"
