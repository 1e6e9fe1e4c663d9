"""Passes changes of the state on to all sessions, without stalling the leader's loop.

Changes wait in a backlog and are processed in time slices. A session reads the state only while the
backlog is empty, so a node never receives half a change, a task before its records, or a stop order
for a task whose withdrawal from load balancing has not begun.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import trio

from swarmlet.control import external_proxies, forwarding, serving
from swarmlet.control.dirty import concerns_tasks
from swarmlet.control.lost_nodes import is_withdrawn
from swarmlet.control.network_policies.records import PolicyDependants
from swarmlet.manager.core.drain import DrainTracker
from swarmlet.manager.core.forwarding_sync import FIRST_SEQ, ForwardingSync, RecordTable
from swarmlet.manager.core.start_orders import StartOrders
from swarmlet.manager.replica import Replica, Watch
from swarmlet.manager.session import DispatcherSession
from swarmlet.model import capabilities, defaults
from swarmlet.model.network_policies.labels import has_policy
from swarmlet.model.objects import NodeState, Task, TaskState
from swarmlet.model.serving import ServingRule, rule_of
from swarmlet.model.since import knows
from swarmlet.model.volumes.writers import SHARES
from swarmlet.rpc.core.messages import SessionMessage
from swarmlet.runtime import log
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_step, run_steps
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.serving import MAX_COMPARED
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.store import StoreView, full_change_set, task_batches

T = TypeVar("T")

# Rate (per second, for all nodes together) and burst of messages that carry only records. Beyond
# that, changes are batched: a message costs far more than a record in it.
RECORD_RATE: Final = 100
RECORD_BURST: Final = 400

# Maximum delay of records in seconds. The rate rises if the cluster is too large to meet it.
MAX_RECORD_DELAY: Final = 2.0

# Joins that are announced without delay. The records of further joins are batched for as long as
# RECORD_RATE needs to reach all nodes, or until any other record changes.
JOIN_BURST: Final = 8

#: Seconds for which all nodes keep the records of a service that has lost its routes. Their proxies
#: send it requests until they are reloaded.
ROUTE_LINGER: Final = 10.0

#: Sessions that begin to send in one round of the loop.
_SENDERS: Final = 16

#: Seconds between two such groups: hundreds of sessions that wake together stall the loop.
_STAGGER: Final = 0.004

# Messages in the first write: usually a position, tasks, and one or two pages of records.
_FIRST_WRITE: Final = 4

#: Objects of the backlog in one step, which takes about a millisecond.
_STEP: Final = 50

# Subscriptions handled in one step when records are published or withdrawn.
_SUBSCRIPTIONS_PER_STEP: Final = 2_000

# The most identifiers in one log line.
_LOGGED: Final = 10


class Fanout:
    """Sends tasks and records to the sessions of one leadership."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._watch = Watch()
        self._table = RecordTable()
        self._sessions: dict[str, tuple[DispatcherSession, ForwardingSync]] = {}
        self._task_backlog: dict[str, Task] = {}
        self._other_backlog: set[str] = set()
        # Services whose tasks have changed, which may begin or end a gap.
        self._gap_backlog: set[str] = set()
        self.start_orders = StartOrders()
        # Services whose dependencies may have come up or gone down.
        self._order_backlog: set[str] = set()
        # The registry logins last sent with each service's tasks.
        self._logins: dict[str, tuple[str, str]] = {}
        self._serving_rules: dict[str, tuple[ServingRule, str | None]] = {}
        self._listener_summaries: dict[str, object] = {}
        # Batches of tasks affected by a change, too many to enter the backlog in one step.
        self._dependants: list[list[Task]] = []
        self._withdrawals = DrainTracker()
        # Running tasks that should stop; and, by topics, those whose withdrawal has not begun.
        self._stopping: set[str] = set()
        self._to_withdraw: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)
        # Tasks whose shutdown delay has begun. A new leader starts the delay again.
        self._had_delay: set[str] = set()
        self._routed: set[str] = set()
        self._guarded_names = frozenset[str]()
        self._policies = PolicyDependants()
        self._expiry = trio.CancelScope()
        self._readers = trio.Semaphore(_SENDERS)
        self._writers = trio.Semaphore(_SENDERS)
        # The nodes that receive the next broadcast.
        self._behind: dict[str, None] = {}
        self._broadcast_needed = Wakeup()
        # Nodes that have had no session yet, and whether any of their records is unpublished.
        self._joining: set[str] = set()
        self._unannounced = False
        self._next_announcement = float("-inf")

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self._replica.watch(concerns_tasks) as self._watch:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_withdrawals)
                nursery.start_soon(self._broadcast)
                task_status.started()
                while True:
                    due = self._next_announcement if self._unannounced else float("inf")
                    with trio.move_on_at(min((due, *self._table.lingering.values()))):
                        await self._watch.wait()
                    await self._read_state(lambda _view: None)

    async def serve(self, session: DispatcherSession) -> None:
        """Send a node its tasks and forwarding records, then each change. Raises ConnectionLost."""
        node_id = session.node_id
        is_draining = self._withdrawals.is_draining
        sync = ForwardingSync(
            node_id,
            self._table,
            session.hello.digests,
            compress=knows(session.hello.reads, capabilities.COMPRESSED_RECORDS),
        )
        self._disconnect(node_id)
        self._sessions[node_id] = session, sync
        self._withdrawals.on_reconnect(node_id, FIRST_SEQ)
        try:
            await self._send(session, lambda view: session.snapshot(view, sync, is_draining))
            while True:
                await session.wait_changed()
                await self._send(session, lambda view: session.changes(view, sync, is_draining))
                if settings := session.take_settings():
                    await session.channel.send(*session.take_position(), *settings)
        finally:
            if self._sync_of(session):
                self._disconnect(node_id)

    def confirm(self, session: DispatcherSession, seq: int) -> None:
        """Record that a node's kernel has applied all forwarding updates up to ``seq``."""
        if sync := self._sync_of(session):
            sync.confirm(seq)
            self._withdrawals.confirm(session.node_id, seq, trio.current_time())
            self._expiry.deadline = self._withdrawals.wake_at

    def doubt_tasks(self, node_id: str) -> None:
        """Let no task of a node satisfy a ``depends_on`` until the reconnected node reports it."""
        view = self._replica.view
        for service_id in sorted(self.start_orders.on_session(view, node_id)):
            self._renew_start_order(view, service_id)

    def trust_tasks(self, node_id: str, task_ids: Iterable[str]) -> None:
        """Let these tasks satisfy a ``depends_on`` again, since their node's report is stored."""
        view = self._replica.view
        for service_id in sorted(self.start_orders.on_report(view, node_id, task_ids)):
            self._renew_start_order(view, service_id)

    def is_scheduled(self, node_id: str) -> bool:
        """Whether a node is waiting for the next broadcast of forwarding records."""
        return node_id in self._behind

    def _sync_of(self, session: DispatcherSession) -> ForwardingSync | None:
        current, sync = self._sessions.get(session.node_id, (None, None))
        return sync if current is session else None

    def _session_of(self, node_id: str) -> DispatcherSession | None:
        return self._sessions[node_id][0] if node_id in self._sessions else None

    def _disconnect(self, node_id: str) -> None:
        if node_id in self._sessions:
            _, sync = self._sessions.pop(node_id)
            sync.close()

    async def _send(
        self, session: DispatcherSession, read: Callable[[StoreView], Iterable[SessionMessage]]
    ) -> None:
        def first_write(view: StoreView) -> tuple[list[SessionMessage], Iterator[SessionMessage]]:
            messages = iter(read(view))
            return list(islice(messages, _FIRST_WRITE)), messages

        async with self._readers:
            first, remaining = await self._read_state(first_write)
        batch = [*session.take_acks(), *first]
        while batch:
            await session.channel.reply(*batch)
            if len(first) < _FIRST_WRITE:
                return
            async with self._writers:  # not the write: a slow node must not hold up others
                batch = await run_step(lambda: list(islice(remaining, 1)))

    # --- the backlog ----------------------------------------------------------------------------

    async def _read_state(self, read: Callable[[StoreView], T]) -> T:
        """Process all pending changes of the state, then call ``read`` with that state."""

        def step() -> list[T]:
            return [read(self._replica.view)] if self._advance() else []

        while True:
            if result := await run_step(step):
                return result[0]

    def _advance(self) -> bool:
        """Process a part of the backlog; return whether it is empty."""
        view = self._replica.view
        self._apply_changes(view)
        self._end_lingering(view)
        for _ in range(_STEP):
            if self._other_backlog:
                self._refresh(view, self._other_backlog.pop())
            elif self._dependants:
                current = filter(None, (view.task(task.id) for task in self._dependants.pop()))
                self._task_backlog.update((task.id, task) for task in current)
                return False
            elif self._task_backlog:
                self._refresh_task(view, self._task_backlog.popitem()[1])
            elif self._order_backlog:
                self._renew_start_order(view, self._order_backlog.pop())
            elif self._gap_backlog:
                # Published with the withdrawal of the last task, or nodes would refuse clients.
                self._table.refresh(view, self._gap_backlog.pop())
            else:
                self._publish()
                if self._table.urgent:
                    return False
                self._begin_withdrawals(view)
                return not self._to_withdraw
        return False

    def _publish(self) -> None:
        if self._unannounced and not self._table.urgent:
            now = trio.current_time()
            interval = len(self._sessions) / RECORD_RATE
            if now < self._next_announcement:
                return
            earliest = now - (JOIN_BURST - 1) * interval
            self._next_announcement = max(self._next_announcement, earliest) + interval
        self._unannounced = False
        for sync in self._table.publish(_SUBSCRIPTIONS_PER_STEP):
            self._schedule(sync.node_id)

    def _apply_changes(self, view: StoreView) -> None:
        if not self._watch.pending:
            return
        change, reset = self._watch.take()
        if reset:
            change = full_change_set(view)
            self._other_backlog.update(self._table.records)
            self._dependants = list(task_batches(view.tasks()))
        self._task_backlog.update(change.tasks)
        self._order_backlog |= self.start_orders.on_change(view, change)
        self._other_backlog.update(
            change.networks, change.services, change.nodes, change.containers
        )
        self._other_backlog.update(self._policies.update(view, change.services))
        if (names := view.routes.guarded_names()) != self._guarded_names:
            self._guarded_names = names  # a route's record depends on its neighbours' guards
            self._other_backlog.update(view.routes)
        if change.cluster:  # node records include the cluster's encryption setting
            self._other_backlog.update(node.id for node in view.nodes())
        for node_id in change.nodes:
            node = view.node(node_id)
            if node is None or node.status.state is not NodeState.READY:
                self._withdrawals.remove_node(node_id, trio.current_time())
                self._expiry.deadline = self._withdrawals.wake_at

    def _refresh(self, view: StoreView, ident: str) -> None:
        """Update the forwarding record of any object but a task, and queue the tasks it affects."""
        self._renew_logins(view, ident)
        self._renew_serving_rules(view, ident)
        if view.routes.of(ident):
            self._routed.add(ident)
        elif ident in self._routed:
            self._routed.remove(ident)
            self._table.lingering[ident] = trio.current_time() + ROUTE_LINGER
        was_published = self._table.is_published(ident)
        node = view.node(ident)
        joins = ident in self._joining
        self._joining.discard(ident)
        if node is not None and node.description is None:
            self._joining.add(ident)
            joins = True
        if not self._table.refresh(view, ident, urgent=not joins):
            return
        self._unannounced |= joins
        if view.service(ident) or was_published:  # its ports and canary affect its tasks
            self._dependants += task_batches(view.tasks_of_service(ident))
        self._task_backlog.update({t.id: t for t in view.tasks_on_node(ident) if t.attachments})
        self._other_backlog.update(container.id for container in view.containers_on_node(ident))
        container = view.container(ident)
        session = self._session_of(container.node_id) if container else None
        if session:
            session.flush_records()  # its start waits for the record

    def _end_lingering(self, view: StoreView) -> None:
        lingering = self._table.lingering
        for ident in [ident for ident, end in lingering.items() if end <= trio.current_time()]:
            del lingering[ident]
            self._other_backlog.add(ident)
            self._dependants += task_batches(view.tasks_of_service(ident))

    def _renew_serving_rules(self, view: StoreView, ident: str) -> None:
        """Resend the tasks of a service and its sidecars, if labels for its nodes have changed."""
        service = view.service(ident)
        before = self._serving_rules.pop(ident, None)
        if service is None:
            self._listener_summaries.pop(ident, None)
            return
        rule = (rule_of(service.spec), service.spec.labels.get(SHARES.name))
        self._serving_rules[ident] = rule
        for member in (service, *sidecars_of(view, service)) if rule != (before or rule) else ():
            for task in view.active_tasks(member.id):
                if session := self._session_of(task.node_id):
                    session.resend(task.id)

    def _renew_waiting_rules(self, view: StoreView, changed: Task) -> None:
        """Resend a service's tasks that may wait for a port, when its listening tasks change."""
        ident = changed.service_id
        if changed.status.listens is None or view.service(ident) is None:
            return
        summary = serving.listener_summary(view, ident)
        if summary == self._listener_summaries.get(ident):
            return
        self._listener_summaries[ident] = summary
        tasks = view.active_tasks(ident)
        # A task that serves must lose its leave to stand by, or a broken one would pass for a
        # standby much later.
        may_have_standbys = 1 < len(tasks) <= MAX_COMPARED
        for task in tasks:
            is_waiting = task.status.stands_by or not task.serves
            if (is_waiting or may_have_standbys) and (session := self._session_of(task.node_id)):
                session.resend(task.id)

    def _renew_start_order(self, view: StoreView, service_id: str) -> None:
        """Resend a service's tasks, if they have other services to wait for than before."""
        if self.start_orders.refresh(view, service_id, trio.current_time()):
            for task in view.active_tasks(service_id):
                if session := self._session_of(task.node_id):
                    session.resend(task.id)

    def _renew_logins(self, view: StoreView, ident: str) -> None:
        """Resend a service's tasks that may still pull their image, if its login has changed."""
        service = view.service(ident)
        before = self._logins.pop(ident, None)
        if service is None or not (service.registry_auth or service.previous_registry_auth):
            return
        self._logins[ident] = service.registry_auth, service.previous_registry_auth
        for task in view.active_tasks(ident) if self._logins[ident] != before else ():
            session = self._session_of(task.node_id)
            if session and task.status.state < TaskState.RUNNING:
                session.resend(task.id)

    def _refresh_task(self, view: StoreView, task: Task) -> None:
        """Pass on a task's change: to its node, and as a forwarding record to all others."""
        session = self._session_of(task.node_id)
        current = view.task(task.id)
        if session is not None:
            if current is None:
                session.mark_task_removed(task.id)
            elif session.defer_to_broadcast(view, current):
                self._schedule(task.node_id)
            elif not session.is_up_to_date(current):
                session.assign(view, current)
        self._renew_waiting_rules(view, task)
        self._delay_shutdown(view, task)
        if task.service_id in self._table.records:
            self._gap_backlog.add(task.service_id)
        if self._has_leftover_record(view, task.service_id):
            self._other_backlog.add(task.service_id)  # or the record would stay after the last task
        record_id = task.main_task or task.id  # a sidecar stops after its main task's withdrawal
        if not task.attachments and record_id not in self._table.records:
            self._stopping.discard(task.id)
            return
        if self._table.refresh(view, record_id) and session is not None:
            self._schedule(task.node_id)  # the node may have entered a network
        record = self._table.records.get(record_id)
        if record is None or not (forwarding.is_stopping(task) or _awaits_withdrawal(view, task)):
            self._stopping.discard(task.id)
        elif task.id not in self._stopping:
            # If it stopped before all nodes have withdrawn it, their new connections would fail.
            self._stopping.add(task.id)
            self._to_withdraw[record.exposure].append(task.id)

    def _has_leftover_record(self, view: StoreView, service_id: str) -> bool:
        """Whether a service that was removed may still have a forwarding record.

        It keeps one while it has tasks, so that its network policy still applies to them.
        """
        if has_policy(view.removed_labels(service_id) or {}):
            return True
        return service_id in self._table.records and view.service(service_id) is None

    # --- broadcasts -----------------------------------------------------------------------------

    def _schedule(self, node_id: str) -> None:
        self._behind[node_id] = None
        self._broadcast_needed.set()

    async def _broadcast(self) -> None:
        """Send changed forwarding records to the nodes that lack them, at a limited rate.

        Nodes that are updated together need the same records next time, and share the messages.
        """
        paid_until = float("-inf")
        while True:
            await self._broadcast_needed.wait()
            spacing = min(1 / RECORD_RATE, MAX_RECORD_DELAY / max(1, len(self._sessions)))
            paid_until = max(paid_until, trio.current_time() - RECORD_BURST * spacing)
            await trio.sleep_until(paid_until + spacing)
            node_ids = self._behind
            self._behind = {}
            self._broadcast_needed.clear()
            paid_until += spacing * len(node_ids)
            staged = await self._stage(node_ids)
            for count, node_id in enumerate(node_ids, start=1):
                if node_id not in staged:
                    self._behind.pop(node_id, None)
                if session := staged.get(node_id):
                    session.send_staged()
                elif session := self._session_of(node_id):
                    session.flush_records()
                if not count % _SENDERS:
                    await trio.sleep(_STAGGER)

    async def _stage(self, node_ids: Iterable[str]) -> dict[str, DispatcherSession]:
        """In a large cluster, build all nodes' forwarding updates before sending any of them.

        Nodes are taken in a fixed order, so that most see the same state and can share messages.
        """
        staged: dict[str, DispatcherSession] = {}

        def stage(node_id: str, view: StoreView) -> None:
            session, sync = self._sessions.get(node_id, (None, None))
            if session and sync and session.stage_records(view, sync):
                self._behind.pop(node_id, None)
                staged[node_id] = session

        if defaults.cluster_size(len(self._replica.view.nodes())):
            for node_id in sorted(node_ids):
                await self._read_state(partial(stage, node_id))
        return staged

    # --- withdrawals ----------------------------------------------------------------------------

    def _delay_shutdown(self, view: StoreView, task: Task) -> None:
        """Begin a stopping task's shutdown delay; end a service's delays once no task serves it."""
        current = view.task(task.id)
        service_id = (view.task(task.main_task) or task).service_id
        if current is None or not forwarding.is_stopping(current):
            self._had_delay.discard(task.id)
        elif task.id not in self._had_delay:  # or each change of the task would begin it again
            delay = external_proxies.delay_of(view, current)
            if delay:
                self._had_delay.add(task.id)
                self._withdrawals.delay(service_id, task.id, trio.current_time() + delay / SECOND)
                self._expiry.deadline = self._withdrawals.wake_at
        if self._withdrawals.has_delays(service_id) and not external_proxies.is_served(
            view, service_id
        ):
            for task_id in self._withdrawals.end_delays(service_id):
                self._release(task_id)

    def _begin_withdrawals(self, view: StoreView) -> None:
        """Delay the stop of tasks while any node may still send connections to them."""
        if not self._to_withdraw:
            return
        # A ready node keeps forwarding by its last records, even without a session.
        unsynced = {
            node.id: FIRST_SEQ
            for node in view.nodes()
            if node.id not in self._sessions and node.status.state is NodeState.READY
        } | {sync.node_id: FIRST_SEQ for _, sync in self._sessions.values() if not sync.synced}
        budget = _SUBSCRIPTIONS_PER_STEP
        while self._to_withdraw and budget > 0:
            topics, task_ids = self._to_withdraw.popitem()
            lagging = self._table.unconfirmed(topics)
            budget -= len(lagging) + len(unsynced)
            for node_id, seq in lagging.items():
                if self._sessions[node_id][1].request_confirmation(seq):
                    self._schedule(node_id)
            self._withdrawals.begin(task_ids, unsynced | lagging, trio.current_time())
        self._expiry.deadline = self._withdrawals.wake_at

    async def _end_withdrawals(self) -> None:
        """Let tasks stop once all nodes have confirmed their withdrawal, or after a timeout."""
        while True:
            with trio.move_on_at(self._withdrawals.wake_at) as self._expiry:
                await trio.sleep_forever()
            for task_ids, node_ids in self._withdrawals.expired(trio.current_time()):
                if node_ids:
                    log.warning(
                        "withdrawal-not-confirmed",
                        count=len(task_ids),
                        tasks=task_ids[:_LOGGED],
                        by_nodes=sorted(node_ids)[:_LOGGED],
                    )
                await run_steps(map(self._release, task_ids))

    def _release(self, task_id: str) -> None:
        task = self._replica.view.task(task_id)
        if task is None:
            return
        if session := self._session_of(task.node_id):
            if task.is_active:  # its host shuts down: the assignment now says "withdrawn"
                session.resend(task_id)
            session.mark_task_dirty(task_id)


def _awaits_withdrawal(view: StoreView, task: Task) -> bool:
    """Whether a task still has a process, which its node is about to stop for a shutdown."""
    return task.is_up and is_withdrawn(view, task)
