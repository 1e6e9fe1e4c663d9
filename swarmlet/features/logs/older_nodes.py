"""The logs of a node with 0.1.0 or 0.2.0, which a manager reads from that node's engine."""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from swarmlet.agent.logs.container_log import ContainerLog
from swarmlet.api.backend import Backend
from swarmlet.features.logs.messages import LogRequest
from swarmlet.features.logs.reader import filter_for_task
from swarmlet.features.logs.task_log import LiveContainer, TaskLog
from swarmlet.model.logs.lines import LogGap, LogOrigin
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Task, slot_number
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView


def task_origin(view: StoreView, task: Task) -> LogOrigin:
    service = view.service(task.service_id)
    labels = service.spec.labels if service else view.removed_labels(task.service_id) or {}
    number = slot_number(task.slot, job=task.job_iteration is not None)
    return LogOrigin(
        task_id=task.id,
        service_id=task.service_id,
        service_name=task.service_name,
        stack=labels.get(STACK_LABEL, ""),
        slot=str(number) if task.slot else "",
    )


class OlderNodeCatalog:
    """The logs in the containers of a node's listed tasks. ``changed`` waits for a new state."""

    def __init__(
        self,
        backend: Backend,
        node_id: str,
        request: LogRequest,
        changed: Callable[[], Awaitable[object]],
    ) -> None:
        self._backend = backend
        self._node_id = node_id
        self._request = request
        self._changed = changed
        self._seen_ids: set[str] = set()

    async def present(self) -> list[TaskLog]:
        """The logs of the tasks that have a container."""
        return await self._unseen(is_new=False)

    async def added(self) -> list[TaskLog]:
        """Wait for a change of the state, and return the logs of new containers."""
        await self._changed()
        return await self._unseen(is_new=True)

    def gaps(self) -> Iterable[LogGap]:
        """None: such a node records no deleted logs."""
        return ()

    async def _unseen(self, *, is_new: bool) -> list[TaskLog]:
        tasks = [t for t in self._backend.view().tasks_on_node(self._node_id) if t.container_id]
        seen_ids, self._seen_ids = self._seen_ids, {task.id for task in tasks}
        return await run_steps(self._log(t, is_new=is_new) for t in tasks if t.id not in seen_ids)

    def _log(self, task: Task, *, is_new: bool) -> TaskLog | None:
        origin = task_origin(self._backend.view(), task)
        if not self._request.selector.matches(origin):
            return None
        container = LiveContainer(
            partial(self._open, task, origin), task.created_at, partial(self._ended_at, task.id)
        )
        return TaskLog(origin, filter_for_task(self._request, task.id, is_new=is_new), container)

    def _ended_at(self, task_id: str) -> int:
        task = self._backend.view().task(task_id)
        if task is not None and not task.status.state.ended:
            return 0
        return (task and task.ended_at) or self._backend.now()

    async def _open(self, task: Task, origin: LogOrigin) -> tuple[ContainerLog, None]:
        engine = await self._backend.engine_of(self._node_id)
        return ContainerLog(engine, task.container_id, origin, tty=task.spec.container.tty), None
