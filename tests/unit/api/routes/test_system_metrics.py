"""Metrics in Prometheus's format, and their use in ``examples/``."""

import importlib
import re
from pathlib import Path
from typing import Final

import msgspec
import pytest
import trio
import yaml
from prometheus_client.parser import text_string_to_metric_families
from swarmlet.api.http.http1 import HttpServer
from swarmlet.api.routes.system import METRICS_TTL
from swarmlet.model.specs import Role
from swarmlet.obs import exposition, metrics
from swarmlet.obs.metrics import Metric, MetricSample

from tests.unit.api.http_client import ask, connected

EXAMPLES: Final = Path(__file__).parents[4] / "examples" / "monitoring"

#: The modules that declare metrics; a daemon imports some of them only at their first use.
MODULES: Final = [
    importlib.import_module(".".join(path.relative_to(EXAMPLES.parents[1]).with_suffix("").parts))
    for path in (EXAMPLES.parents[1] / "swarmlet").rglob("*.py")
    if "= Metric(" in path.read_text()
]
#: Every metric that there is, by name.
KNOWN: Final = {
    metric.name: metric
    for module in MODULES
    for metric in vars(module).values()
    if isinstance(metric, Metric)
}


def samples(text: bytes) -> dict[tuple[str, ...], float]:
    """Values by name and labels."""
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


async def test_metrics_include_the_samples_of_the_daemon_the_api_and_the_process(api, backend):
    backend.samples = [
        MetricSample(metrics.TASK_CPU, 1.5, ("web", "web.1")),
        MetricSample(metrics.TASK_CPU, 2.5, ("web", "web.2")),
        MetricSample(metrics.RAFT_LEADS, value=True),
    ]
    await ask(api, "GET", "/nodes")
    reply = await ask(api, "GET", "/swarmlet/metrics")
    assert reply.status == 200
    assert reply.headers["content-type"].startswith("text/plain")
    values = samples(reply.body)
    assert values["swarmlet_task_cpu_seconds_total", "web", "web.2"] == 2.5
    assert values["swarmlet_raft_leads",] == 1
    assert values["swarmlet_api_requests_total",] == 2
    assert values["swarmlet_api_answer_seconds_count", "nodes"] == 1
    assert values["swarmlet_api_answer_seconds_created", "nodes"] > 0
    assert values["process_resident_memory_bytes",] > 0


async def test_rendered_metrics_are_cached_for_a_second(api, backend, autojump_clock):
    """The metrics port needs no authentication."""
    backend.samples = [MetricSample(metrics.RAFT_TERM, 1)]
    first = await api.metrics.render()
    backend.samples = [MetricSample(metrics.RAFT_TERM, 2)]
    assert await api.metrics.render() == first
    await trio.sleep(METRICS_TTL)
    assert samples(await api.metrics.render())["swarmlet_raft_term",] == 2


async def test_a_worker_serves_metrics(api, backend):
    backend.become(msgspec.structs.replace(backend.local_state(), role=Role.WORKER))
    assert (await ask(api, "GET", "/swarmlet/metrics")).status == 200


async def test_the_metrics_port_serves_no_other_route(api):
    """The metrics port needs no authentication."""
    async with connected(HttpServer(api.metrics)) as client:
        assert b"swarmlet_api_connections 0.0" in (await client.ask("GET", "/metrics")).body
        for method, path in (("GET", "/nodes"), ("POST", "/metrics"), ("GET", "/swarmlet/board")):
            assert (await client.ask(method, path)).status == 404


def test_metric_names_and_help_texts_follow_the_conventions():
    for name, metric in KNOWN.items():
        assert re.fullmatch(r"swarmlet_[a-z_]+", name)
        assert metric.help.endswith(".")


@pytest.mark.parametrize("file", ["dashboard.json", "alerts.yml"])
def test_examples_name_metrics_that_exist(file):
    text = (EXAMPLES / file).read_text()
    yaml.safe_load(text)  # JSON is valid YAML
    named = set(re.findall(r"\bswarmlet_[a-z_]+", text))
    known = set(KNOWN) | {f"{name}_{part}" for name in KNOWN for part in ("bucket", "sum", "count")}
    assert named
    assert named - known == set()


def test_a_metric_with_many_readings_has_one_header():
    readings = [metrics.MetricSample(metrics.SERVICE_WANTED, n, (f"s{n}",)) for n in range(450)]
    text = b"".join(exposition.render(readings)).decode()
    lines = [line for line in text.splitlines() if metrics.SERVICE_WANTED.name in line]
    assert [line.split()[1] for line in lines] == ["HELP", "TYPE", *(f"{n}.0" for n in range(450))]
