"""Collects the metrics of each component of this node, at each scrape."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from swarmlet import __version__
from swarmlet.control import health
from swarmlet.control.schedules import timing as schedules
from swarmlet.model.naming import COPY_OF_LABEL
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.node.agent import Agent
from swarmlet.node.membership import Membership
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.pacing import run_steps
from swarmlet.state import store
from swarmlet.state.store import StoreView

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager


async def node_metrics(membership: Membership | None) -> list[MetricSample]:
    """All metric samples of a node. ``membership`` is None outside a cluster."""
    samples = [
        MetricSample(metrics.BUILD, 1, (__version__,)),
        MetricSample(metrics.MEMBER, membership is not None),
    ]
    if membership is None:
        return samples
    samples += await _agent_metrics(membership.agent)
    for part in membership.features.parts:
        samples += await part.metrics()
    if manager := membership.role_manager.manager:
        samples += _raft_metrics(manager)
        if leader := manager.leader:
            samples.append(MetricSample(metrics.SESSIONS, len(leader.dispatcher.sessions)))
            sources = (cluster_metrics(manager.replica.view), *(t.metrics() for t in leader.tasks))
            samples += await run_steps(chain(*sources))
    return samples


async def _agent_metrics(agent: Agent) -> list[MetricSample]:
    network = agent.forwarder.logger
    samples = [
        MetricSample(metrics.NETWORK_REPAIRS, network.repairs),
        MetricSample(metrics.NETWORK_FAILURES, network.failures),
        MetricSample(metrics.NETWORK_FAILING, bool(network.failure)),
    ]
    for name, usage in (await agent.usage_collector.totals()).items():
        labels = (name.rpartition(".")[0], name)
        samples += [
            MetricSample(metrics.TASK_CPU, usage.cpu / SECOND, labels),
            MetricSample(metrics.TASK_MEMORY, usage.memory, labels),
            MetricSample(metrics.TASK_RECEIVED, usage.received, labels),
            MetricSample(metrics.TASK_SENT, usage.sent, labels),
            MetricSample(metrics.TASK_READ, usage.read, labels),
            MetricSample(metrics.TASK_WRITTEN, usage.written, labels),
        ]
    return samples


def _raft_metrics(manager: Manager) -> Iterator[MetricSample]:
    member, view = manager.member, manager.replica.view
    stats, leadership = member.statistics(), member.leadership
    yield MetricSample(metrics.RAFT_HAS_LEADER, leadership.leader is not None)
    yield MetricSample(metrics.RAFT_LEADS, leadership.is_leader)
    yield MetricSample(metrics.RAFT_TERM, stats.term)
    yield MetricSample(metrics.RAFT_COMMIT, stats.commit)
    yield MetricSample(metrics.RAFT_APPLIED, stats.applied)
    yield MetricSample(metrics.RAFT_LOG, stats.log_bytes)
    yield MetricSample(metrics.RAFT_SYNCS, stats.syncs)
    yield MetricSample(metrics.RAFT_SYNC_SECONDS, stats.sync_seconds)
    for peer in member.members() if leadership.is_leader else ():
        node = view.node(peer.id)
        if node is None or node.status.state is not NodeState.DOWN:  # that is another alert
            yield MetricSample(metrics.RAFT_LAG, peer.lag, (node.hostname if node else peer.id,))


def cluster_metrics(view: StoreView) -> Iterator[MetricSample | None]:
    """Yield the leader's counts of nodes and tasks; None marks a point to yield the event loop."""
    nodes = Counter(node.status.state.value for node in view.nodes())
    tasks = Counter[TaskState]()
    for batch in store.task_batches(view.tasks()):
        tasks.update(task.status.state for task in batch)
        yield None
    yield from (MetricSample(metrics.NODES, count, (state,)) for state, count in nodes.items())
    yield from (
        MetricSample(metrics.TASKS, count, (state.api_name,)) for state, count in tasks.items()
    )
    for service in list(view.services()):
        if service.spec.is_job or schedules.is_scheduled_job(
            view, service
        ):  # jobs have no steady task count
            continue
        if COPY_OF_LABEL in service.spec.labels:
            continue  # an alert on these figures would page somebody for a rehearsal
        counts = yield from health.count_tasks(view, service)
        name = (service.spec.name,)
        yield MetricSample(metrics.SERVICE_WANTED, counts.wanted, name)
        yield MetricSample(metrics.SERVICE_RUNNING, counts.running, name)
