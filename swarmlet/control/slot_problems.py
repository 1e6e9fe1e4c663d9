"""Why one slot of a service does not run, for the service's health and for its incidents."""

import msgspec

from swarmlet.control.failure_texts import without_docker_prefix
from swarmlet.model.objects import Task, TaskState
from swarmlet.model.service_health import SlotProblemCause


class SlotProblem(msgspec.Struct, frozen=True):
    """Why one slot does not run: the cause, the task that shows it, and how often it occurred."""

    cause: SlotProblemCause
    task: Task
    times: int = 1

    @property
    def message(self) -> str:
        if self.cause is SlotProblemCause.RESTARTING:
            return "ended with exit code 0, and is started again"
        if self.cause is SlotProblemCause.FAILED and self.task.status.state is TaskState.COMPLETE:
            return "ended with exit code 0 before its health check had passed"
        if self.cause is SlotProblemCause.CHECK_FAILS:
            return self.task.status.failed_check
        return " ".join(self.task.status.reason.split()) or self.task.status.state.api_name

    @property
    def plain_message(self) -> str:
        """The problem's ``message``, without Docker's prefix before the task's error."""
        return SlotProblem(self.cause, without_docker_prefix(self.task)).message
