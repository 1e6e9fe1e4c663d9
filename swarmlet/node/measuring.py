"""What this node counts, for those who collect metrics: each part is asked when they do."""

from collections import Counter
from collections.abc import Iterator

from swarmlet import __version__
from swarmlet.clock import SECOND
from swarmlet.control import health
from swarmlet.manager.leader import Leader
from swarmlet.manager.manager import Manager
from swarmlet.node.agent import Agent
from swarmlet.node.membership import Membership
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.pacing import Pacer
from swarmlet.state.store import StoreView


async def node_metrics(membership: Membership | None) -> list[MetricSample]:
    """All of a node; None: it is in no cluster."""
    samples = [
        MetricSample(metrics.BUILD, 1, (__version__,)),
        MetricSample(metrics.MEMBER, membership is not None),
    ]
    if membership is None:
        return samples
    samples += await _agent_metrics(membership.agent)
    if manager := membership.role_manager.manager:
        samples += _raft_metrics(manager)
        if manager.leader is not None:
            samples += _leader_metrics(manager.leader)
            samples += await Pacer().collect(cluster_metrics(manager.replica.view))
    return samples


async def _agent_metrics(agent: Agent) -> list[MetricSample]:
    network = agent.forwarder.statistics()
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
        yield MetricSample(metrics.RAFT_LAG, peer.lag, (node.hostname if node else peer.id,))


def _leader_metrics(leader: Leader) -> Iterator[MetricSample]:
    for loop in leader.loops:
        yield MetricSample(metrics.LOOP_DECISIONS, loop.decisions, (loop.name,))
        yield MetricSample(metrics.LOOP_REFUSALS, loop.refusals, (loop.name,))
        yield MetricSample(metrics.LOOP_SECONDS, loop.seconds, (loop.name,))
    yield MetricSample(metrics.SESSIONS, len(leader.dispatcher.sessions))


def cluster_metrics(view: StoreView) -> Iterator[MetricSample | None]:
    """Only the leader tells, so that sums over all managers are right. None is a step of work."""
    nodes = Counter(node.status.state.value for node in view.nodes())
    tasks = Counter(task.status.state for task in view.tasks())
    yield from (MetricSample(metrics.NODES, count, (state,)) for state, count in nodes.items())
    yield from (
        MetricSample(metrics.TASKS, count, (state.api_name,)) for state, count in tasks.items()
    )
    for service in list(view.services()):
        if service.spec.is_job:  # it wants to be done, not to run
            continue
        counts = yield from health.count_tasks(view, service)
        name = (service.spec.name,)
        yield MetricSample(metrics.SERVICE_WANTED, counts.wanted, name)
        yield MetricSample(metrics.SERVICE_RUNNING, counts.running, name)
