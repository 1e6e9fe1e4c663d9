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
from swarmlet.obs.metrics import Reading
from swarmlet.pacing import Pacer
from swarmlet.state.store import View


async def readings(membership: Membership | None) -> list[Reading]:
    """All of a node; None: it is in no cluster."""
    found = [
        Reading(metrics.BUILD, 1, (__version__,)),
        Reading(metrics.MEMBER, membership is not None),
    ]
    if membership is None:
        return found
    found += await _of_agent(membership.agent)
    if manager := membership.managing.manager:
        found += _of_raft(manager)
        if manager.leader is not None:
            found += _of_leader(manager.leader)
            found += await Pacer().collect(of_cluster(manager.replica.view))
    return found


async def _of_agent(agent: Agent) -> list[Reading]:
    network = agent.forwarder.statistics()
    found = [
        Reading(metrics.NETWORK_REPAIRS, network.repairs),
        Reading(metrics.NETWORK_FAILURES, network.failures),
        Reading(metrics.NETWORK_FAILING, bool(network.failure)),
    ]
    for name, used in (await agent.meter.totals()).items():
        labels = (name.rpartition(".")[0], name)
        found += [
            Reading(metrics.TASK_CPU, used.cpu / SECOND, labels),
            Reading(metrics.TASK_MEMORY, used.memory, labels),
            Reading(metrics.TASK_RECEIVED, used.received, labels),
            Reading(metrics.TASK_SENT, used.sent, labels),
            Reading(metrics.TASK_READ, used.read, labels),
            Reading(metrics.TASK_WRITTEN, used.written, labels),
        ]
    return found


def _of_raft(manager: Manager) -> Iterator[Reading]:
    member, view = manager.member, manager.replica.view
    known, leadership = member.statistics(), member.leadership
    yield Reading(metrics.RAFT_HAS_LEADER, leadership.leader is not None)
    yield Reading(metrics.RAFT_LEADS, leadership.is_leader)
    yield Reading(metrics.RAFT_TERM, known.term)
    yield Reading(metrics.RAFT_COMMIT, known.commit)
    yield Reading(metrics.RAFT_APPLIED, known.applied)
    yield Reading(metrics.RAFT_LOG, known.log_bytes)
    yield Reading(metrics.RAFT_SYNCS, known.syncs)
    yield Reading(metrics.RAFT_SYNC_SECONDS, known.sync_seconds)
    for one in member.members() if leadership.is_leader else ():
        node = view.node(one.id)
        yield Reading(metrics.RAFT_LAG, one.lag, (node.hostname if node else one.id,))


def _of_leader(leader: Leader) -> Iterator[Reading]:
    for loop in leader.loops:
        yield Reading(metrics.LOOP_DECISIONS, loop.decisions, (loop.name,))
        yield Reading(metrics.LOOP_REFUSALS, loop.refusals, (loop.name,))
        yield Reading(metrics.LOOP_SECONDS, loop.seconds, (loop.name,))
    yield Reading(metrics.SESSIONS, len(leader.dispatcher.sessions))


def of_cluster(view: View) -> Iterator[Reading | None]:
    """Only the leader tells, so that sums over all managers are right. None is a step of work."""
    nodes = Counter(node.status.state.value for node in view.nodes())
    tasks = Counter(task.status.state for task in view.tasks())
    yield from (Reading(metrics.NODES, count, (state,)) for state, count in nodes.items())
    yield from (Reading(metrics.TASKS, count, (state.word,)) for state, count in tasks.items())
    for service in list(view.services()):
        if service.spec.is_job:  # it wants to be done, not to run
            continue
        counts = yield from health.count(view, service)
        name = (service.spec.name,)
        yield Reading(metrics.SERVICE_WANTED, counts.wanted, name)
        yield Reading(metrics.SERVICE_RUNNING, counts.running, name)
