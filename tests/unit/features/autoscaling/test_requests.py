"""Autoscaling by the requests that the proxies of the nodes report."""

from contextlib import asynccontextmanager

import trio
from msgspec.structs import replace
from swarmlet.model import service_labels
from swarmlet.model.https.requests import RouteLoad
from swarmlet.model.traffic import TaskTraffic
from swarmlet.rpc.core.messages import RequestReport
from swarmlet.state.commands import FORMAT, PutService

from tests.fakes.routes import route_labels
from tests.fakes.scaling import autoscaled, scale_labels
from tests.unit.features.autoscaling.test_leader import leading


def with_labels(spec, **labels):
    return replace(spec, labels=spec.labels | route_labels("shop.test") | scale_labels(**labels))


@asynccontextmanager
async def routed(replicas, reads=FORMAT, **labels):
    """A service with a route. The manager's proxy has no requests, and w1 has not reported."""
    async with leading(replicas, reads=reads, max=None) as scene:
        spec = with_labels(scene.service.spec, **{"max": 20, "down_window": "0s"} | labels)
        service = replace(scene.service, spec=spec)
        await scene.proposer.propose(PutService(service=service, expect=service.version))
        view = scene.replica.view
        for node_id in {node.id for node in view.nodes()} - {"w1"}:
            scene.traffic.requests.record(view, node_id, {}, {})
        yield scene


def report(*rates, incomplete=False):
    loads = {f"shop.test/{n}": RouteLoad(rate) for n, rate in enumerate(rates)}
    return RequestReport(routes={"s1": loads}, incomplete=incomplete)


async def test_a_service_scales_by_the_requests_of_all_its_routes(autojump_clock):
    async with routed(2, requests=50) as scene:
        await scene.worker.send(report(120, 70))
        await trio.sleep(10)
        assert scene.service.scaling.message == "2 -> 4: requests 95 per task (target 50)"
        await scene.worker.send(report(20))
        await trio.sleep(10)
        assert scene.service.spec.replicas == 1


async def test_missing_figures_let_a_service_grow_but_not_shrink(autojump_clock):
    async with routed(3, requests=50) as scene:
        await trio.sleep(60)
        assert scene.service.spec.replicas == 3
        assert scene.service.scaling.problem == "requests: node w1 does not report its requests"
        await scene.worker.send(report(1, incomplete=True))
        await trio.sleep(60)
        assert scene.service.spec.replicas == 3
        await scene.worker.send(report(200, incomplete=True))
        await trio.sleep(10)
        assert scene.service.spec.replicas == 4


async def test_scaling_down_does_not_wait_for_request_figures_from_an_older_worker(autojump_clock):
    async with routed(3, reads=6, requests=50) as scene:
        await trio.sleep(20)
        assert scene.service.spec.replicas == 1


async def test_a_service_sleeps_only_when_it_is_known_to_have_no_requests(autojump_clock):
    async with routed(1, min=0, requests=50, idle="5s") as scene:
        scene.report({"t1": TaskTraffic()})
        for requests, replicas in ((report(incomplete=True), 1), (report(0.1), 1), (report(), 0)):
            await scene.worker.send(requests)
            await trio.sleep(30)
            assert scene.service.spec.replicas == replicas


async def test_a_dry_run_uses_the_requests_counted_while_autoscaling_is_paused(autojump_clock):
    async with routed(1, requests=1000, paused="true") as scene:
        trial = with_labels(autoscaled().spec, requests=40)
        assert "requests are counted only" in (await scene.autoscaler.report("s1", trial)).notes[0]
        await scene.worker.send(report(120))
        await trio.sleep(10)
        [step] = (await scene.autoscaler.report("s1", trial)).steps
        assert (step.replicas, step.reason) == (3, "requests 120 per task (target 40)")


def test_a_target_for_requests_is_refused_without_a_route():
    problems = dict(service_labels.problems(autoscaled(requests=50).spec))
    assert "set swarmlet.http.hosts" in problems["swarmlet.scale.requests"]
