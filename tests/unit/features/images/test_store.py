"""The stores of several nodes in one process: real sockets, files and catalog, without Raft."""

import base64
import http.client
import http.server
import json
import shutil
import threading
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest import mock
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.errors import FailedPrecondition, NotAllowed
from swarmlet.features.images import leader, messages, registry, service, transfer
from swarmlet.features.images.node import ImageLeaderTask, NodeImages
from swarmlet.features.images.store import describe_image
from swarmlet.manager.loops import feed_changes
from swarmlet.manager.replica import Replica
from swarmlet.model.images.manifests import Descriptor, digest_of
from swarmlet.model.objects import Node, NodeState, NodeStatus
from swarmlet.model.specs import Availability, ClusterSpec, NodeSpec, Role
from swarmlet.rpc.core.messages import Peer
from swarmlet.state import commands
from trio.testing import wait_all_tasks_blocked

from tests.fakes.images import attested, image_blobs
from tests.fakes.nodes import NodeNetwork, feature_context, leader_context
from tests.fakes.world import a_service
from tests.logs import capture_logs
from tests.waiting import eventually

LAYER = Random(1).randbytes(1_200_000)
DIGEST = digest_of(LAYER)
BLOB = f"app/blobs/{DIGEST}"
NODES = ("m1", "w1", "w2", "w3")


class Rig:
    """A cluster of image stores. It also stands in for the manager and its proposer."""

    def __init__(self, root, nursery):
        self.root, self.nursery = root, nursery
        self.replica, self.leader, self.proposer = Replica(), None, self
        self.network = NodeNetwork(nursery, *NODES)
        self.member = SimpleNamespace(leadership=SimpleNamespace(leader="m1"))
        self.barrier = AsyncMock()
        self.view = self.replica.view
        self.view.format = commands.FORMAT
        self.nodes = {}
        self.set(copies="1")

    def set(self, **settings):
        labels = {f"swarmlet.images.{k.replace('_', '-')}": v for k, v in settings.items()}
        self.view.cluster = SimpleNamespace(spec=ClusterSpec(labels=labels), api_clients=())

    async def start(self, name):
        role = Role.MANAGER if name == "m1" else Role.WORKER
        ready = NodeStatus(state=NodeState.READY)
        self.view.put_node(
            Node(
                id=name,
                spec=NodeSpec(role=role, availability=Availability.ACTIVE),
                role=role,
                status=ready,
            )
        )
        context = feature_context(
            nodes=self.network.add(name),
            engine=AsyncMock(**{"untagged_digests.return_value": []}),
            agent=SimpleNamespace(listen_port=1, puller=ImagePuller(None)),
            manager=lambda: self if name == "m1" else None,
            directory=self.root / name,
            parts=[],
        )
        context.directory.mkdir(exist_ok=True)
        context.parts.append(part := NodeImages(context))
        self.nursery.start_soon(part.run)
        await wait_all_tasks_blocked()
        self.nodes[name] = await part.service()
        if name == "m1":
            self.lead(context)

    def store(self, name):
        return self.root / name / "images"

    def stop(self, *names):
        for name in names:
            del self.nodes[name], self.network.nodes[name]

    def lead(self, context):
        task = ImageLeaderTask(leader_context(replica=self.replica), context)
        self.leader = SimpleNamespace(tasks=[task])
        self.nursery.start_soon(task.run)
        self.nursery.start_soon(feed_changes, self.replica, [task])

    async def propose(self, *batch):
        self.replica.apply(self.view.index + 1, commands.encode(batch, 0))

    async def addresses(self):
        return [Peer(name, name) for name in NODES]

    async def http(self, name, method, path, body=None, **headers):
        node = self.nodes[name]
        login = base64.b64encode(f"swarmlet:{node.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}"} | {
            k.replace("_", "-"): v for k, v in headers.items()
        }

        def call():
            connection = http.client.HTTPConnection(node.address, timeout=60)
            try:
                connection.request(method, f"/v2/{path.removeprefix('/v2/')}", body, headers)
                with connection.getresponse() as response:
                    response.body = response.read()
                return response
            finally:
                connection.close()

        return await trio.to_thread.run_sync(call)

    async def upload(self, *blobs, name="m1"):
        for blob in blobs:
            reply = await self.http(
                name, "POST", f"app/blobs/uploads/?digest={digest_of(blob)}", blob
            )
        return reply

    async def push(self, *layers, tag="1"):
        *blobs, manifest = image_blobs(*layers)
        await self.upload(*blobs)
        reply = await self.http("m1", "PUT", f"app/manifests/{tag}", manifest)
        assert reply.status == 201, reply.body
        return reply

    def files(self, name):
        return {path.name for path in self.store(name).glob("*/*")}


@pytest.fixture
async def rig(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(service, "STORE_PORTS", ())
    rig = Rig(tmp_path, nursery)
    for name in NODES:
        await rig.start(name)
    return rig


def error_of(reply):
    return reply.status, json.loads(reply.body)["errors"][0]["code"]


async def test_a_push_ends_when_its_copies_are_on_disk_and_sends_only_new_layers(rig):
    rig.set(copies="3")
    await rig.push(LAYER)
    holders = rig.view.images.find("app", "1").holders
    assert len(holders) == 3
    assert all((rig.store(name) / "blobs" / DIGEST).read_bytes() == LAYER for name in holders)
    before = sum(node.transfers.received for node in rig.nodes.values())
    await rig.push(LAYER, b"new", tag="2")
    after = sum(node.transfers.received for node in rig.nodes.values())
    assert after - before == 2 * sum(map(len, image_blobs(LAYER, b"new")[1:]))


async def test_the_leader_sends_a_layer_only_if_no_other_holder_can(rig):
    rig.set(copies="2")
    await rig.push(LAYER)
    _, holder = rig.view.images.find("app", "1").holders
    first, second = sorted({*NODES} - {"m1", holder})
    location = await rig.nodes[first].call_catalog(messages.LocateImage("app", "1"))
    assert [peer.id for peer in location.holders] == [holder]
    rig.stop(holder)
    assert (await rig.http(second, "GET", BLOB)).body == LAYER


async def test_a_push_warns_if_too_few_nodes_take_a_copy(rig):
    rig.set(copies="3")
    rig.stop("w1", "w2")
    assert "has 2 of 3 copies" in (await rig.push(b"layer")).headers["Warning"]


async def test_a_download_continues_after_the_bytes_on_disk(rig):
    await rig.push(LAYER)
    (rig.store("w1") / "ingest" / DIGEST).write_bytes(LAYER[:700_000])
    assert (await rig.http("w1", "GET", BLOB)).body == LAYER
    assert rig.nodes["w1"].transfers.received == 500_000
    assert (await rig.http("w2", "GET", BLOB, Range="bytes=5-9")).body == LAYER[5:10]


async def test_a_large_layer_is_deleted_after_a_pull_unless_the_node_must_keep_it(rig, monkeypatch):
    monkeypatch.setattr(registry, "EVICT_FROM", len(LAYER))
    await rig.push(LAYER)
    await rig.http("w1", "HEAD", BLOB)
    for name in ("m1", "w1", "w2"):
        assert (await rig.http(name, "GET", BLOB)).body == LAYER
    await eventually(lambda: not rig.files("w2"))
    assert DIGEST in rig.files("m1") & rig.files("w1")
    assert (await rig.http("w2", "GET", BLOB)).body == LAYER


async def test_an_interrupted_transfer_resumes_at_its_offset(rig, monkeypatch):
    await rig.push(LAYER)
    send = rig.nodes["m1"].transfers.send
    monkeypatch.setattr(
        rig.nodes["m1"].transfers, "send", lambda s, d, span: send(s, d, span[:300_001])
    )
    assert (await rig.http("w1", "GET", BLOB)).body == LAYER
    assert rig.nodes["w1"].transfers.received == len(LAYER)


async def test_a_busy_node_redirects_blob_requests_to_nodes_that_are_still_downloading(
    rig, monkeypatch
):
    await rig.push(LAYER)
    send, go_on, receivers = rig.nodes["m1"].transfers.send, threading.Event(), []

    def halting(sock, digest, span):
        receivers.append(sock)
        yield from send(sock, digest, span[: transfer.CHUNK])
        go_on.wait(60)
        yield from send(sock, digest, span[transfer.CHUNK :])

    monkeypatch.setattr(rig.nodes["m1"].transfers, "send", halting)
    for name in NODES[1:]:
        assert (await rig.http(name, "GET", BLOB, Range="bytes=0-9")).body == LAYER[:10]
    go_on.set()
    for name in NODES[1:]:
        assert (await rig.http(name, "GET", BLOB)).body == LAYER
    assert len(receivers) == 2


async def test_a_damaged_copy_is_dropped_and_repaired_from_another_node(rig):
    await rig.push(LAYER)
    await rig.http("w1", "GET", BLOB)
    (rig.store("m1") / "blobs" / DIGEST).write_bytes(LAYER[::-1])
    await trio.to_thread.run_sync(rig.nodes["w2"].store.fetch, DIGEST)
    assert (await rig.http("w2", "GET", BLOB)).body == LAYER
    assert DIGEST not in rig.files("m1")
    await trio.to_thread.run_sync(rig.nodes["m1"].store.repair, [DIGEST])
    assert (rig.store("m1") / "blobs" / DIGEST).read_bytes() == LAYER


async def test_a_damaged_layer_without_a_copy_counts_as_lost_until_the_next_push(rig):
    rig.set(copies="1")
    await rig.push(LAYER)
    store, part = rig.nodes["m1"].store, mock.Mock(running=rig.nodes["m1"])
    (rig.store("m1") / "blobs" / DIGEST).write_bytes(LAYER[::-1])
    await trio.to_thread.run_sync(store.blobs.remove_if_damaged, DIGEST)
    await trio.to_thread.run_sync(store.repair, [DIGEST])
    assert NodeImages.lost_blobs(part) == [DIGEST]
    await rig.push(LAYER)
    assert NodeImages.lost_blobs(part) == []


async def test_a_holder_repairs_a_damaged_layer_without_waiting_for_its_sweep(rig, monkeypatch):
    monkeypatch.setattr(service, "REPAIR_DELAY", 0)
    rig.set(copies="2")
    await rig.push(LAYER)
    file = rig.store("m1") / "blobs" / DIGEST
    file.write_bytes(LAYER[::-1])
    await trio.to_thread.run_sync(rig.nodes["m1"].store.blobs.remove_if_damaged, DIGEST)
    with trio.fail_after(service.FIRST_SWEEP - 5):
        await eventually(file.exists)


async def test_pushing_an_image_again_restores_the_files_that_a_node_lost(rig):
    rig.set(copies="2")
    await rig.push(LAYER)
    file = rig.store(holders(rig)[1]) / "blobs" / DIGEST
    file.unlink()
    await rig.push(LAYER)
    assert file.read_bytes() == LAYER


def holders(rig):
    return rig.view.images.find("app", "1").holders


def has_layer(rig, name):
    return name in holders(rig) and (rig.store(name) / "blobs" / DIGEST).exists()


async def test_a_backup_reads_the_verified_blobs_of_an_image_that_another_node_holds(rig):
    await rig.push(LAYER)
    image = rig.view.images.find("app", "1")
    name = next(name for name in NODES if name not in {"m1", *image.holders})
    reader = rig.nodes[name]
    (rig.store(name) / "blobs" / DIGEST).write_bytes(b"rotten")
    async with reader.on_disk(image) as folder:
        await reader.sweep()
        assert all((folder / digest).exists() for digest in image.blobs)
        assert (folder / DIGEST).read_bytes() == LAYER
    await reader.sweep()
    assert rig.files(name) == set()


async def test_an_image_survives_when_its_nodes_leave_one_after_the_other(rig):
    await rig.push(LAYER)
    for _ in NODES[1:]:
        (name,) = holders(rig)
        assert not await rig.nodes[name].hand_over(name, 60)
        assert has_layer(rig, *holders(rig))
        assert name not in holders(rig)
    (last,) = holders(rig)
    assert f"only node {last} has the image app:1" in await rig.nodes[last].hand_over(last, 60)
    assert has_layer(rig, last)


async def test_an_image_survives_when_its_nodes_leave_at_the_same_time(rig):
    rig.set(copies="2")
    await rig.push(LAYER)
    leavers = holders(rig)
    async with trio.open_nursery() as nursery:
        for name in leavers:
            nursery.start_soon(rig.nodes[name].hand_over, name, 60)
    assert any(has_layer(rig, name) for name in {*NODES} - {*leavers})


@pytest.mark.parametrize("fault", ["lost its files", "does not answer"])
async def test_a_leaving_node_has_the_remaining_copy_of_its_image_verified(rig, fault):
    rig.set(copies="2")
    await rig.push(LAYER)
    other = holders(rig)[1]
    (rig.store(other) / "blobs" / DIGEST).unlink()
    if fault == "does not answer":
        rig.stop(other)
    assert not await rig.nodes["m1"].hand_over("m1", 60)
    assert holders(rig)
    assert all(has_layer(rig, name) for name in holders(rig))


async def test_a_worker_cannot_make_another_node_give_up_its_images(rig):
    await rig.push(LAYER)
    with pytest.raises(NotAllowed):
        await rig.nodes["w1"].hand_over("m1", 60, force=True)


async def test_a_tag_cannot_be_removed_while_a_service_uses_it_without_a_digest(rig):
    await rig.push(LAYER)
    image, catalog = rig.view.images.find("app", "1"), rig.nodes["m1"].catalog()
    rig.view.put_service(a_service(image="app:1"))
    with pytest.raises(FailedPrecondition, match="because it has no digest"):
        await catalog.remove("app", "1")
    rig.view.put_service(a_service(image=f"app:1@{image.digest}"))
    assert await catalog.remove("app", "1") == [a_service().spec.name]
    assert rig.view.images.get(image.id).tags == ()


@pytest.mark.parametrize(("architecture", "count"), [("amd64", 7), ("arm64", 1)])
def test_the_image_cache_stores_attestations_only_for_the_cached_platforms(architecture, count):
    image = image_blobs(LAYER)
    blobs = {digest_of(blob): blob for blob in (*image, *attested(image[-1]))}
    root = Descriptor([*blobs][-1], 1)
    stored = describe_image("app", root, blobs.get, lambda p: p.architecture == architecture)
    assert len(stored.blobs) == count


async def test_a_blob_that_all_nodes_lost_is_reported_missing_so_it_is_pushed_again(rig):
    await rig.push(LAYER)
    (rig.store("m1") / "blobs" / DIGEST).unlink()
    assert (await rig.http("m1", "HEAD", BLOB)).status == 404


async def test_an_upload_resumes_after_a_restart_and_may_overlap(rig):
    path = f"app/blobs/uploads/{DIGEST}"
    await rig.http("m1", "PATCH", path, iter([LAYER[:600], LAYER[600:1000]]))
    await rig.start("m1")
    assert (await rig.http("m1", "GET", f"{path}?digest={DIGEST}")).headers["Range"] == "0-999"
    put = partial(rig.http, "m1", "PUT", f"{path}?digest={DIGEST}")
    assert (await put(b"x", Content_Range="1001-1001")).status == 416
    assert (await put(LAYER[900:], Content_Range="900-1199999")).status == 201
    assert (await rig.http("m1", "GET", path)).status == 201


async def test_bad_registry_requests_are_refused_and_leave_no_files(rig):
    upload, call = f"app/blobs/uploads/?digest={DIGEST}", partial(rig.http, "m1")
    for reply, expected in [
        (await call("GET", BLOB, Authorization=""), (401, "UNAUTHORIZED")),
        (await call("POST", upload, b"x", Authorization="Basic eDp5"), (401, "UNAUTHORIZED")),
        (await call("POST", upload, b"other bytes"), (400, "DIGEST_INVALID")),
        (await call("POST", upload, Content_Length=str(33 << 30)), (413, "DENIED")),
        (await call("GET", "app/blobs/sha256:.."), (400, "DIGEST_INVALID")),
        (await call("GET", "app/blobs/uploads/.."), (404, "BLOB_UPLOAD_UNKNOWN")),
        (await call("GET", "../App/manifests/1"), (400, "NAME_INVALID")),
        (await call("GET", "app/manifests/1"), (404, "MANIFEST_UNKNOWN")),
        (await call("PUT", "app/manifests/1", b"{}"), (400, "MANIFEST_INVALID")),
        (await call("PUT", "app/manifests/1", Content_Length="9999999"), (413, "MANIFEST_INVALID")),
        (await call("PUT", f"app/manifests/{DIGEST}", b"{}"), (400, "DIGEST_INVALID")),
    ]:
        assert error_of(reply) == expected
    assert not rig.files("m1")
    reply = await call("PUT", "app/manifests/1", image_blobs(LAYER)[-1])
    assert error_of(reply) == (400, "MANIFEST_BLOB_UNKNOWN")
    assert not rig.view.images


async def test_a_worker_accepts_pushes_only_if_the_cluster_allows_it(rig):
    await rig.push(b"layer")
    image = rig.view.images.find("app", "1")
    assert error_of(await rig.upload(b"x", name="w1")) == (403, "DENIED")
    for request in (
        messages.CommitImage(replace(image, tags=("2",))),
        messages.CommitCopy(image.id),
        messages.RemoveImage("app", "1"),
        messages.SweepBlobs(),
    ):
        with pytest.raises(NotAllowed):
            await rig.nodes["w1"].call_catalog(request)
    rig.set(worker_push="true")
    assert (await rig.upload(b"x", name="w1")).status == 201


async def test_a_push_is_refused_until_all_managers_are_upgraded(rig):
    rig.view.format = 5
    assert b"upgrade swarmlet on all managers" in (await rig.upload(b"x")).body


async def test_a_disk_that_fills_up_refuses_the_push_and_gets_its_space_back(rig, monkeypatch):
    def usage(_):
        return SimpleNamespace(total=10**6, free=10**6 - rig.nodes["m1"].store.blobs.disk_usage())

    monkeypatch.setattr(shutil, "disk_usage", usage)
    reply = await rig.http("m1", "POST", f"app/blobs/uploads/?digest={DIGEST}", iter([LAYER]))
    assert b"is full" in reply.body
    assert not rig.files("m1")
    await rig.push(b"small")


async def test_removing_an_image_spares_a_layer_that_a_running_push_has_leased(rig):
    await rig.push(LAYER, b"old")
    assert (await rig.http("m1", "HEAD", BLOB)).status == 200
    await rig.nodes["m1"].catalog().remove("app", "1")
    assert rig.files("m1") == {DIGEST}
    _, config, manifest = image_blobs(LAYER)
    await rig.upload(config)
    assert (await rig.http("m1", "PUT", "app/manifests/2", manifest)).status == 201


async def test_a_sweep_spares_blobs_committed_after_its_list_was_fetched(rig):
    blobs = rig.nodes["m1"].store.blobs
    await rig.upload(LAYER)
    listed_at = blobs.clock()
    await rig.push(LAYER)
    blobs.sweep((), used_before=listed_at, leased_before=blobs.clock())
    assert rig.files("m1") == set(map(digest_of, image_blobs(LAYER)))


async def test_connections_without_a_login_do_not_block_other_clients(rig, monkeypatch):
    monkeypatch.setattr(service, "MAX_ANONYMOUS", 1)
    monkeypatch.setattr(service, "LOGIN_WITHIN", 3600)
    host, port = rig.nodes["w1"].address.split(":")
    async with await trio.open_tcp_stream(host, int(port)) as silent:
        assert (await rig.http("w1", "GET", "")).status == 200
        assert await silent.receive_some() == b""


async def test_the_image_store_picks_another_port_if_its_port_is_in_use(rig, monkeypatch):
    taken = int(rig.nodes["w1"].address.partition(":")[2])
    monkeypatch.setattr(service, "STORE_PORTS", (taken,))
    await rig.start("w2")
    assert (await rig.http("w2", "GET", "")).status == 200


async def test_two_failed_hand_overs_of_a_missing_blob_do_not_crash_the_store(rig, monkeypatch):
    monkeypatch.setattr(leader, "RETRY_AFTER", 0.5)
    rig.set(copies="2")
    await rig.push(LAYER)
    other = holders(rig)[1]
    (rig.store("m1") / "blobs" / DIGEST).unlink()
    rig.stop(other)
    rig.view.put_node(replace(rig.view.node(other), status=NodeStatus(state=NodeState.DOWN)))
    with capture_logs() as logs:
        for _ in range(2):
            assert (await rig.nodes["m1"].await_hand_over(other)).problem
        await trio.sleep(1)
    assert "image-store-failed" not in {line["event"] for line in logs}
