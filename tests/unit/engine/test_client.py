"""The engine client: its errors, its negotiation of API versions, and its streams."""

import json
import tempfile
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio
from swarmlet.api.core.log_lines import LogLine, frame_line
from swarmlet.engine.client import Engine, run_attached
from swarmlet.engine.core.networks import GATEWAY_MODE
from swarmlet.engine.core.versions import parse_version
from swarmlet.errors import EngineError, EngineUnavailable, NotFound, PreparationFailed
from swarmlet.model.forwarding import NetworkRecord

from tests.fakes.fake_engine import Dropped, FakeEngine, Refusal
from tests.fakes.fake_podman import FakePodman


@pytest.fixture
def socket_path():
    with tempfile.TemporaryDirectory(prefix="swlt-") as path:
        yield Path(path) / "docker.sock"


@pytest.fixture
async def fake(socket_path):
    async with FakeEngine(socket_path).serve() as fake:
        yield fake


@pytest.fixture
def engine(fake):
    return Engine(fake.socket_path)


def drop() -> None:
    raise Dropped


def bad() -> None:
    raise Refusal(400, "no such option")


def refuse() -> None:
    raise Refusal(500, "disk is on fire")


@pytest.mark.parametrize(
    ("offered", "used"), [("1.41", "1.41"), ("1.44", "1.44"), ("1.47", "1.47"), ("1.52", "1.47")]
)
async def test_the_newest_api_version_that_both_sides_support_is_used(engine, fake, offered, used):
    fake.api_version = offered
    await engine.containers()
    assert engine.api_version == used


async def test_the_api_version_is_negotiated_again_after_the_engine_is_replaced(engine, fake):
    """The engine is upgraded, downgraded, and upgraded to one without the first API version."""
    for oldest, newest, used in (
        ("1.12", "1.41", "1.41"),
        ("1.24", "1.51", "1.47"),
        ("1.24", "1.45", "1.45"),
        ("1.12", "1.41", "1.41"),
        ("1.44", "1.52", "1.47"),
    ):
        fake.oldest_api, fake.api_version = oldest, newest
        await engine.containers()  # its answer says which engine this is now
        await engine.containers()
        assert engine.api_version == used
        assert (await engine.http.versions()).newest == parse_version(newest)


async def test_a_400_from_an_unchanged_engine_is_not_retried(engine, fake):
    await engine.containers()
    posts = fake.count("POST")
    with fake.fault("POST", bad), pytest.raises(EngineError, match="no such option"):
        await engine.create("a", {"Image": "busybox:lab"})
    assert fake.count("POST") == posts + 1


@pytest.mark.parametrize("version", ["1.41", "1.45", "1.46", "1.47", "1.48", "1.52"])
async def test_networks_get_the_gateway_mode_only_from_engine_28_on(engine, fake, version):
    """Engine 27 refuses the mode without which 28 and later drop what comes from other nodes."""
    fake.api_version = version
    record = NetworkRecord(id="n1", name="front", subnet="10.0.1.0/24", gateway="10.0.1.1")
    network = fake.networks[await engine.create_local_network(record, bridge="sl-1", mtu=1450)]
    assert (GATEWAY_MODE in network["Options"]) == (parse_version(version) >= (1, 48))


async def test_a_large_container_list_is_read_completely(engine, fake):
    """This holds for the request method that the API's proxy uses, too."""
    for number in range(40):
        await engine.create(f"c{number}", {"Image": "busybox:lab", "Labels": {"l": "x" * 200_000}})
    assert len(await engine.containers()) == 40
    answer = await engine.http.request("GET", "/containers/json?all=1", seconds=30)
    assert len(json.loads(answer.body)) == 40


async def test_a_too_old_engine_is_refused_with_its_api_version(engine, fake):
    fake.api_version = "1.40"
    with pytest.raises(EngineError, match=r"offers API 1\.40, swarmlet needs 1\.41"):
        await engine.containers()


async def test_a_missing_socket_raises_engine_unavailable(socket_path):
    engine = Engine(socket_path)
    with pytest.raises(EngineUnavailable, match="cannot connect to the Docker Engine"):
        await engine.ping()
    with pytest.raises(EngineUnavailable):
        await engine.incarnation()


async def test_a_dropped_connection_raises_engine_unavailable(engine, fake):
    with fake.fault("GET /containers", drop), pytest.raises(EngineUnavailable):
        await engine.containers()


async def test_an_engine_error_keeps_its_message_and_status(engine, fake):
    with fake.fault("GET /containers", refuse), pytest.raises(EngineError) as caught:
        await engine.containers()
    assert (caught.value.message, caught.value.status) == ("disk is on fire", 500)


async def test_a_missing_container_or_image_raises_not_found(engine):
    with pytest.raises(NotFound, match="No such container: x"):
        await engine.inspect("x")
    with pytest.raises(NotFound, match="No such image: x"):
        await engine.image("x")


async def test_removing_a_missing_container_succeeds(engine):
    await engine.remove("x")


async def test_a_pull_reports_the_digest(engine, fake):
    fake.registry["web:2"] = ""
    assert await engine.pull("web:2") == "sha256:0"
    await engine.image("web:2")


async def test_a_pull_that_fails_in_its_stream_raises(engine, fake):
    fake.registry["web:2"] = "unexpected EOF"
    with pytest.raises(EngineError, match="unexpected EOF"):
        await engine.pull("web:2")


async def test_events_are_streamed_until_the_engine_goes(engine, fake):
    async with engine.events(actions=("start",)) as events:
        container = await engine.create("a", {"Image": "busybox:lab", "Labels": {"k": "v"}})
        await engine.start(container)
        await engine.remove(container)
        event = await anext(events)
        assert (event.action, event.container_id) == ("start", container)
        assert event.attributes["k"] == "v"
        fake.cut_streams()
        with pytest.raises(EngineUnavailable):
            await anext(events)


async def test_parallel_calls_fetch_the_api_versions_only_once(engine, fake):
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(engine.containers)
    assert fake.count("GET /containers/json") == 100
    assert fake.count("GET /version") == 1


async def test_podman_events_are_filtered_by_label_name(socket_path):
    async with FakePodman(socket_path).serve():
        engine = Engine(socket_path)
        async with engine.events(labels=("task",), actions=("destroy",)) as events:
            for label in ("other", "task"):
                body = {"Image": "busybox:lab", "Labels": {label: "1"}}
                await engine.remove(await engine.create(label, body))
            assert (await anext(events)).attributes == {"task": "1"}


async def test_podman_offers_the_default_log_driver_of_docker(socket_path):
    """The scheduler checks for this driver when a service names it."""
    async with FakePodman(socket_path).serve():
        assert "json-file" in (await Engine(socket_path).info())["Plugins"]["Log"]


async def test_podman_gets_no_container_whose_runtime_it_would_ignore(socket_path):
    async with FakePodman(socket_path).serve():
        engine = Engine(socket_path)
        with pytest.raises(PreparationFailed, match="does not offer the runtime runsc"):
            await engine.create("a", {"Image": "busybox:lab", "HostConfig": {"Runtime": "runsc"}})
        assert not await engine.containers()


async def test_network_and_container_calls_work_on_podman_as_on_docker(socket_path):
    async with FakePodman(socket_path).serve() as podman:
        engine = Engine(socket_path)
        record = NetworkRecord(id="n1", name="front", subnet="10.0.1.0/24", gateway="10.0.1.1")
        network = await engine.create_local_network(record, bridge="sl-1", mtu=1450)
        assert [entry["Id"] for entry in await engine.list_local_networks()] == [network]
        async with engine.events(actions=("destroy",)) as events:
            container = await engine.create("a", {"Image": "busybox:lab"})
            await engine.connect(network, container, "10.0.1.5")
            await engine.disconnect(network, container)
            with pytest.raises(NotFound):  # Podman sends 200 even if nothing runs
                await engine.stats(container)
            await engine.remove(container)
            event = await anext(events)
        assert (event.action, event.container_id) == ("destroy", container)
        assert podman.count("GET /version") == 0  # that takes seconds


async def test_a_run_of_podman_is_identified_by_the_hosts_boot_and_not_by_its_process(engine, fake):
    """Docker's incarnation also names its process. One fake plays both engines."""
    of_docker = await engine.incarnation()
    fake.server = FakePodman.server
    await engine.containers()
    of_podman = await engine.incarnation()
    assert of_docker.name.startswith(of_podman.name + ",")
    assert of_podman.started_at < of_docker.started_at


async def test_the_digest_of_an_image_that_a_user_tagged_is_not_offered_for_removal(engine):
    images = [
        {"RepoTags": ["h:377/built:1"], "RepoDigests": ["h:377/built@sha256:1"]},
        {"RepoTags": ["h:377/a@sha256:2"], "RepoDigests": ["h:377/a@sha256:2"]},  # containerd
        {"RepoTags": ["b:1"], "RepoDigests": ["b@sha256:3", "h:377/b@sha256:3"]},
        {"RepoTags": None, "RepoDigests": ["h:377/c@sha256:4"]},
        {"RepoTags": None, "RepoDigests": None},
    ]
    engine.http.call = AsyncMock(return_value=images)
    pulled = ["h:377/a@sha256:2", "h:377/b@sha256:3", "h:377/c@sha256:4"]
    assert await engine.untagged_digests() == pulled


async def test_a_captured_command_returns_its_exit_code_and_the_end_of_its_output():
    engine = Engine("/nowhere")
    stream = b"".join(frame_line(LogLine(2, text)) for text in (b"x" * 9000, b"the end"))

    async def chunks():
        for start in range(0, len(stream), 5):
            yield stream[start : start + 5]

    engine.inspect_exec = AsyncMock(return_value={"ExitCode": 3, "Running": False})
    engine.start_attached = lambda _ident: aclosing(chunks())
    assert await run_attached(engine, "e", 60, slice(-500, None)) == (3, "the end".rjust(500, "x"))
