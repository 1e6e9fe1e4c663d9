"""What a node counts for those who collect metrics."""

from swarmlet.model.objects import Service, TaskState
from swarmlet.model.specs import (
    Replicated,
    ReplicatedJob,
    ServiceMode,
    ServiceSpec,
)
from swarmlet.node import node
from swarmlet.obs import metrics
from swarmlet.obs.metrics import MetricSample
from swarmlet.state.commands import PutService

from tests.fakes.backend import FakeBackend


async def test_a_node_in_no_cluster_says_so():
    found = await node.node_metrics(None, 0)
    assert MetricSample(metrics.MEMBER, 0) in found


def test_the_leader_tells_what_is_missing():
    """A job that is done misses nothing."""
    backend = FakeBackend()
    modes = {
        "web": ServiceMode(replicated=Replicated(replicas=3)),
        "job": ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1)),
    }
    for name, mode in modes.items():
        service = Service(id=backend.new_id(), spec=ServiceSpec(name=name, mode=mode))
        backend.apply(PutService(service=service, expect=0))
    web = backend.store.service_by_name("web")
    assert web is not None
    backend.start(web, 1)
    backend.end(backend.start(web, 2), TaskState.FAILED)
    found = {
        (metric, *labels): value
        for metric, value, labels in filter(None, node.cluster_metrics(backend.store, 0))
    }
    assert found == {
        (metrics.NODES, "ready"): 1,
        (metrics.TASKS, "running"): 1,
        (metrics.TASKS, "failed"): 1,
        (metrics.SERVICE_WANTED, "web"): 3,
        (metrics.SERVICE_RUNNING, "web"): 1,
        (metrics.TASKS_MOVING,): 0,
        (metrics.TASKS_PREEMPTING,): 0,
    }
