"""The leader sends messages and heartbeats to receivers, whose URLs are secret."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from swarmlet.features import http_client

from tests.commands.scenarios.nodes import ask
from tests.commands.scenarios.services import create
from tests.sim.cluster.edges import returning

URL = "http://chat.test/s3cret"


@pytest.fixture
def accepted(monkeypatch):
    """The bodies that a receiver has accepted, by URL. Its error page repeats the path."""
    bodies = {URL: [], f"{URL}/beat": []}

    @asynccontextmanager
    async def request(_method, url, *, body, **_):
        response = SimpleNamespace(status=204, headers={}, body=b"", read_body=returning(None))
        if url in bodies:
            bodies[url].append(body)
        else:
            response.status = 404
            response.body = url.removeprefix("http://chat.test").encode()
        yield response

    monkeypatch.setattr(http_client, "request", request)
    return bodies


def test_a_failing_service_is_reported_with_its_reason_and_no_url_is_shown(accepted, make_cluster):
    def problems() -> list[dict]:
        messages = map(json.loads, accepted[URL])
        return [p for message in messages for p in message["Problems"]]

    cluster = make_cluster(managers=2)
    assert "no-receiver" in cluster.run("status", on="n2").err
    cluster.ok("notify", "add", "--cluster-name=prod", stdin=URL, on="n2")
    create(cluster, "web", "-d", image="crashes:1")
    cluster.ok("notify", "add", "--name=gone", f"{URL}/gone", on="n2")
    cluster.ok("notify", "add", "--heartbeat", f"{URL}/beat", on="n2")
    cluster.ok("status", "--accept=no-backup")
    assert "risks: " not in cluster.run("status", on="n2").err

    tried = cluster.run("notify", "test", "json", "gone", on="n2")
    assert tried.out == "json has accepted the test: HTTP 204\n"
    assert "gone has not accepted the test: HTTP 404" in tried.err
    assert "prod: test message" in [json.loads(body)["Title"] for body in accepted[URL]]
    listed = cluster.ok("notify", "ls", on="n2").out
    assert "failing for" in listed
    doctor = cluster.ok("doctor", "--only=notifications", on="n2").out
    assert "gone: failing for" in doctor

    [problem] = cluster.until(problems, within=150)
    assert (problem["ID"], problem["Status"]) == ("service-unhealthy/web", "problem")
    assert "non-zero exit (1)" in problem["Reason"]
    assert accepted[f"{URL}/beat"]
    assert problem["ID"] in [p["ID"] for p in ask(cluster, "n2", "GET", "/swarmlet/problems").body]

    audit = cluster.ok("audit", "--format=json").out
    assert "receiver.create" in audit
    for text in (tried.err, listed, doctor, audit, *cluster.world.story):
        assert "s3cret" not in text
