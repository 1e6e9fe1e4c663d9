"""The dispatcher's session with one agent: what was sent, and what is sent next.

Forwarding records, secrets and configs are sent before the tasks that need them. A stop order is
sent only when no node sends the task new connections (:mod:`.core.drain`).
"""

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.manager.core import assignments
from swarmlet.manager.core.assignments import PayloadSync
from swarmlet.manager.core.forwarding_sync import ForwardingSync
from swarmlet.model import capabilities
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import NodeDescription, Task, TaskState
from swarmlet.model.since import knows
from swarmlet.rpc.channel import Channel, ConnectionLost
from swarmlet.rpc.core.messages import (
    REPORT_WINDOW,
    AgentMessage,
    Assignment,
    Assignments,
    GoodbyeReason,
    Hello,
    PositionUpdate,
    ProbeRequest,
    ProbeResponse,
    SessionMessage,
    SessionSettings,
    StartOrder,
    StatusAck,
    Welcome,
)
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.store import StoreView

#: Changes that follow each other within this time (seconds) go out together (swarmkit: 100 ms).
FLUSH_DELAY: Final = 0.002

# Spacing of a node's messages with new or removed tasks: seconds per node of a large cluster, and
# the maximum. The scheduler cycles through the nodes, so each task would need its own message.
START_SPACING: Final = 0.003
MAX_START_SPACING: Final = 2.0

# In a large cluster, new tasks of a service of this size wait for a broadcast, to share messages.
LARGE_SERVICE: Final = 100

# The sequence number of probes that only ping the agent itself.
_PING_SEQ: Final = 0


class DispatcherSession:
    def __init__(  # noqa: PLR0913 - the dispatcher wires it, by keyword
        self,
        node_id: str,
        channel: Channel[AgentMessage],
        scope: trio.CancelScope,
        *,
        hello: Hello,
        host: str,
        position: Callable[[], LeaderPosition | None],
        start_orders: Mapping[str, StartOrder],
    ) -> None:
        self._position = position
        self._start_orders = start_orders
        self._sent_position: LeaderPosition | None = None
        self.node_id = node_id
        self.hello = hello
        self.host = host
        self.behind_nat = False
        self.channel = channel
        self.scope = scope
        self._payloads = PayloadSync()
        self.goodbye: GoodbyeReason | None = None
        # The node's newest uncommitted description, and whether a task is committing descriptions.
        self.pending_description: NodeDescription | None = None
        self.describing = False
        # Whether Welcome was sent. An agent treats any earlier message as a protocol error.
        self.welcomed = False
        self._sent: dict[str, TaskState] = {}
        self._dirty: dict[str, None] = {}
        #: New tasks that wait for the next broadcast.
        self._waiting: dict[str, None] = {}
        #: The records of a broadcast until they are sent, and the new tasks that waited for them.
        self._staged: Iterable[SessionMessage] | None = None
        self._staged_tasks: dict[str, None] = {}
        self._staged_due = Wakeup()
        self._acks: list[StatusAck] = []
        self._settings: SessionSettings | None = None
        self._sent_settings: SessionSettings | None = None
        #: When tasks or settings are due to be sent, and when records are.
        self._work_due = self._records_due = math.inf
        self._assigned_at = self._removed_at = -math.inf
        self._timer = trio.CancelScope()
        self._reply_received = trio.Event()

    @property
    def cluster_size(self) -> int:
        """The number of nodes by which timings are scaled; 0 for a small cluster."""
        return self._settings.cluster_size if self._settings else 0

    async def ping(self, *, within: float) -> bool:
        """Whether the agent answers in time.

        All versions answer a probe without address at once.
        """
        if self._reply_received.is_set():  # concurrent pings share one reply
            self._reply_received = trio.Event()
        reply_received = self._reply_received
        with trio.move_on_after(within), suppress(ConnectionLost):
            await self.channel.send(ProbeRequest(seq=_PING_SEQ, node_id=self.node_id, addr=""))
            await reply_received.wait()
        return reply_received.is_set()

    def handle_ping_response(self, response: ProbeResponse) -> bool:
        """Handle the reply to :meth:`ping`; return False for a reply to another probe."""
        if response.seq == _PING_SEQ:
            self._reply_received.set()
        return response.seq == _PING_SEQ

    def is_up_to_date(self, task: Task) -> bool:
        """Whether the node was already sent a task's desired state, and the task has not ended."""
        return self._sent.get(task.id) is task.desired and not task.status.state.ended

    def mark_task_dirty(self, task_id: str) -> None:
        self._dirty[task_id] = None
        self._wake()

    def resend(self, task_id: str) -> None:
        """Queue a task to be sent again, although its desired state is unchanged."""
        if task_id in self._sent:
            self._sent[task_id] = TaskState.NEW
            self.mark_task_dirty(task_id)

    def mark_task_removed(self, task_id: str) -> None:
        """Queue a task that was deleted, or whose service was. Such updates may be batched."""
        self._queue_spaced(task_id, since=self._removed_at)

    def _queue_spaced(self, task_id: str, *, since: float) -> None:
        self._dirty[task_id] = None
        self._wake(since + min(START_SPACING * self.cluster_size, MAX_START_SPACING))

    def defer_to_broadcast(self, view: StoreView, task: Task) -> bool:
        """Hold a large service's new task for the next forwarding update; False if not held."""
        if not self.cluster_size or not task.attachments or task.id in self._sent:
            return False
        is_first = task.is_active and len(view.tasks_in_slot(task.slot_key)) == 1
        can_wait = is_first or task.desired is TaskState.READY
        if not can_wait or len(view.tasks_of_service(task.service_id)) < LARGE_SERVICE:
            return False
        if assignments.is_dispatchable(task):
            self._waiting[task.id] = None
        return task.id in self._waiting

    def assign(self, view: StoreView, task: Task) -> None:
        """Queue a task to be sent to the node: a new replica in a batch, a replacement at once."""
        replaces = len(view.tasks_in_slot(task.slot_key)) > 1
        if task.desired is TaskState.REMOVE and view.service(task.service_id) is None:
            self.mark_task_removed(task.id)
        elif replaces or task.id in self._sent or task.desired is not TaskState.RUNNING:
            self.mark_task_dirty(task.id)
        elif assignments.is_dispatchable(task):
            self._queue_spaced(task.id, since=self._assigned_at)

    def set_settings(self, settings: SessionSettings, *, delay: float = 0.0) -> None:
        """Queue changed settings, to be sent after ``delay`` or with an earlier message."""
        if self._settings != settings:
            self._settings = settings
            self._wake(trio.current_time() + delay)

    def take_settings(self) -> list[SessionSettings]:
        """Return the session settings if the agent lacks them, and mark them as sent."""
        sent = self._sent_settings
        self._sent_settings = self._settings
        return [self._settings] if self._settings and self._settings != sent else []

    def take_position(self, *, orders: bool = False) -> list[PositionUpdate]:
        """Return the leader's log position if the agent lacks it, and mark it as sent."""
        position = self._position() if knows(self.hello.reads, capabilities.EPOCHS) else None
        if position is None or position is self._sent_position:
            return []
        self._sent_position = position
        return [PositionUpdate(position=position, orders=orders)]

    def acknowledge(self, seq: int, *, may_wait: bool) -> list[StatusAck]:
        """Queue the acknowledgement of a status report; return those that must be sent now.

        A large cluster delays them until another message is sent, or half of REPORT_WINDOW is used.
        """
        self._acks.append(StatusAck(seq=seq))
        if may_wait and self.cluster_size and len(self._acks) <= REPORT_WINDOW // 2:
            return []
        return self.take_acks()

    def take_acks(self) -> list[StatusAck]:
        """Return and clear the queued acknowledgements. The caller sends them at once."""
        acks = self._acks
        self._acks = []
        return acks

    async def welcome(self, settings: SessionSettings) -> None:
        """Accept the agent, with its first settings. Raises ConnectionLost."""
        self._settings = self._sent_settings = settings
        self._sent_position = self._position()
        await self.channel.send(
            Welcome(
                heartbeat=settings.heartbeat,
                managers=settings.managers,
                role=settings.role,
                credentials=settings.credentials,
                cluster_size=settings.cluster_size,
                position=self._sent_position,
                port_labels=settings.port_labels,
                log_labels=settings.log_labels,
                ends_tasks=settings.ends_tasks,
            )
        )
        self.welcomed = True

    def _wake(self, earliest: float = -math.inf) -> None:
        due = max(earliest, trio.current_time() + FLUSH_DELAY)
        if due < self._work_due:
            self._work_due = due
            self._timer.deadline = min(self._work_due, self._records_due)

    def stage_records(self, view: StoreView, sync: ForwardingSync) -> bool:
        """Build a forwarding update for :meth:`send_staged`; False if that is not possible yet."""
        if self._staged is not None or not sync.synced:
            return False
        self._staged = sync.next_messages(view)
        self._staged_tasks = self._waiting
        self._waiting = {}
        return True

    def send_staged(self) -> None:
        """Send the forwarding update from :meth:`stage_records`, unless it was already sent."""
        if self._staged is not None:
            self._staged_due.set()

    def flush_records(self) -> None:
        """Schedule the sending of changed forwarding records, and of the tasks held for them."""
        self._dirty |= self._waiting
        self._waiting = {}
        self._records_due = min(self._records_due, trio.current_time() + FLUSH_DELAY)
        self._timer.deadline = min(self._work_due, self._records_due)

    async def wait_changed(self) -> None:
        """Return when something is due to be sent."""
        with trio.move_on_at(min(self._work_due, self._records_due)) as self._timer:
            await self._staged_due.take()

    def snapshot(
        self, view: StoreView, sync: ForwardingSync, is_draining: Callable[[str], bool]
    ) -> Iterable[SessionMessage]:
        """The first messages of a session: all forwarding records and all assignments of the node.

        ``is_draining`` returns whether a task's stop order must be held back.
        """
        sendable = [t for t in view.tasks_on_node(self.node_id) if assignments.is_dispatchable(t)]
        deferred_ids = [task.id for task in sendable if is_draining(task.id)]
        tasks = [task for task in sendable if not is_draining(task.id)]
        self._sent = dict.fromkeys(deferred_ids, TaskState.RUNNING)
        self._sent |= {task.id: task.desired for task in tasks}
        pieces = assignments.chunk_assignments([self._assignment(view, task) for task in tasks])
        first = next(pieces)
        others = (*deferred_ids, *(task.id for task in tasks[len(first) :]))
        payloads = self._payloads.next_messages(view, [task.id for task in sendable])
        return chain(
            self.take_position(orders=True),
            sync.next_messages(view),
            payloads,
            [Assignments(full=True, tasks=first, others=others, payloads=self._payloads.sent_ids)],
            (Assignments(full=False, tasks=piece) for piece in pieces),
        )

    def changes(
        self, view: StoreView, sync: ForwardingSync, is_draining: Callable[[str], bool]
    ) -> Iterable[SessionMessage]:
        """The messages with all changes since the last call, or since :meth:`snapshot`."""
        staged = self._staged or ()
        self._staged = None
        # In a large cluster, only a task that is new to the node needs current records.
        unknown = {t for t in self._dirty if not (self.cluster_size and t in self._sent)}
        dirty = self._staged_tasks | self._dirty
        self._staged_tasks = {}
        self._dirty = {}
        self._work_due = math.inf

        # Secrets and configs come before the tasks that need them.
        messages: list[SessionMessage] = [*self._payloads.next_messages(view, dirty)]
        # The order to stop is held back while other nodes may still send the task new connections.
        sendable = [
            task_id for task_id in dirty if not (is_draining(task_id) and view.task(task_id))
        ]
        update = self._take_unsent_assignments(view, sendable)
        if update.gone or any(task.desired is TaskState.REMOVE for task in update.tasks):
            self._removed_at = trio.current_time()
        if update.gone or update.tasks:
            # Without the position, the node could later obey a leader that does not know these
            # orders.
            messages += self.take_position(orders=True)
        if update.gone:
            messages.append(Assignments(full=False, gone=update.gone))
        if update.tasks:
            self._assigned_at = trio.current_time()
        pieces = assignments.chunk_assignments(update.tasks)
        assigned = (Assignments(full=False, tasks=piece) for piece in pieces if piece)

        # Records wait for their batch, unless a new task would have to start without its networks.
        needs_records = any(task.attachments and task.task_id in unknown for task in update.tasks)
        if not needs_records and self._records_due > trio.current_time():
            return chain(staged, messages, assigned)
        self._records_due = math.inf
        return chain(staged, sync.next_messages(view), messages, assigned)

    def _assignment(self, view: StoreView, task: Task) -> Assignment:
        assignment = assignments.build_assignment(view, task)
        order = self._start_orders.get(task.service_id)
        return replace(assignment, start_order=order) if order else assignment

    def _take_unsent_assignments(self, view: StoreView, dirty: Iterable[str]) -> Assignments:
        tasks: list[Assignment] = []
        removed: list[str] = []
        for task_id in dirty:
            task = view.task(task_id)
            if task is None:
                if self._sent.pop(task_id, None) is not None:
                    removed.append(task_id)
            elif assignments.is_dispatchable(task) and self._sent.get(task_id) is not task.desired:
                self._sent[task_id] = task.desired
                tasks.append(self._assignment(view, task))
        return Assignments(full=False, tasks=tuple(tasks), gone=tuple(removed))
