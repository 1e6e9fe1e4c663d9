"""The image store refuses bad records and names, and deletes nothing that is needed."""

import http.server
import json
import os
import random
import stat
import threading

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.images.mirror import Download
from swarmlet.errors import FailedPrecondition, InvalidInput, SwarmletError
from swarmlet.features.images import messages
from swarmlet.features.images.blobs import CHUNK, BlobStore, NoSpace
from swarmlet.features.images.remote import _challenge_parameters
from swarmlet.model.images.manifests import digest_of
from swarmlet.model.images.store import (
    MAX_BLOB_BYTES,
    MAX_BLOBS,
    MAX_MANIFEST_BYTES,
    ImageReference,
)
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import Placement
from swarmlet.model.stack_plans import Plan, PlanKind, PlanState, PlanStep
from swarmlet.state.commands import PutImage
from swarmlet.state.plans import store_plan

from tests.fakes.images import image_blobs
from tests.fakes.world import World, a_node, a_service
from tests.unit.features.images.test_store import rig
from tests.waiting import eventually

__all__ = ["rig"]

LAYER = b"a layer"
DIGEST = digest_of(LAYER)
IMAGE = StoredImage(id=f"app@{DIGEST}", blobs={DIGEST: 1})
NEVER = float("inf")


def tags(rig):
    return [image.tags for image in rig.view.images.ordered()]


# --- names that become paths ----------------------------------------------------------------------


@pytest.mark.parametrize(
    "fields",
    [
        {"id": f"../app@{DIGEST}"},
        {"blobs": {}},
        {"blobs": {DIGEST: 1, "../store.json": 1}},
        {"blobs": {DIGEST: 1} | {digest_of(b"%d" % n): 1 for n in range(MAX_BLOBS)}},
        {"tags": ("no tag",)},
    ],
    ids=["repository", "no-manifest", "digest", "too-many-blobs", "tag"],
)
async def test_the_leader_refuses_a_malformed_record_of_an_image(rig, fields):
    with pytest.raises(InvalidInput, match="malformed"):
        await rig.nodes["m1"].call_catalog(messages.CommitImage(replace(IMAGE, **fields)))
    assert not rig.view.images


async def test_a_damage_report_with_a_path_for_a_digest_deletes_nothing(rig):
    await rig.nodes["w1"].maintain_blobs(messages.VerifyBlob("../store.json"))
    assert (rig.store("w1") / "store.json").exists()


async def test_only_an_existing_upload_can_be_continued_or_cancelled(rig):
    (rig.store("m1") / "ingest" / DIGEST).write_bytes(LAYER)
    assert (await rig.http("m1", "DELETE", f"app/blobs/uploads/{DIGEST}")).status == 404
    assert (await rig.http("m1", "PATCH", f"app/blobs/uploads/{'0' * 32}", b"x")).status == 404
    assert rig.files("m1") == {DIGEST}


async def test_an_upload_cannot_be_finished_with_another_digest_than_it_began_with(rig):
    path = f"app/blobs/uploads/{DIGEST}?digest={digest_of(b'other')}"
    assert (await rig.http("m1", "PUT", path, b"other")).status == 400
    assert not rig.files("m1")


async def test_a_manifest_with_a_wrong_layer_size_is_refused(rig):
    *blobs, manifest = image_blobs(LAYER)
    await rig.upload(*blobs)
    document = json.loads(manifest)
    document["layers"][0]["size"] += 1
    assert (await rig.http("m1", "PUT", "app/manifests/1", json.dumps(document))).status == 400
    assert not rig.view.images


async def test_a_blob_over_the_manifest_size_limit_is_not_read_into_memory(rig):
    store, data = rig.nodes["m1"].store, bytes(MAX_MANIFEST_BYTES + 1)
    store.blobs.put(digest_of(data), data)
    with pytest.raises(InvalidInput, match="has more than"):
        await trio.to_thread.run_sync(store.read, digest_of(data))


async def test_a_manifest_pushed_under_another_digest_than_its_own_is_refused(rig):
    *blobs, manifest = image_blobs(LAYER)
    await rig.upload(*blobs)
    assert (await rig.http("m1", "PUT", f"app/manifests/{DIGEST}", manifest)).status == 400
    assert not rig.view.images


# --- access ---------------------------------------------------------------------------------------


async def test_a_worker_stores_no_byte_of_a_refused_push(rig):
    manifest = image_blobs(LAYER)[-1]
    assert (await rig.http("w1", "PUT", "app/manifests/1", manifest)).status == 403
    assert (await rig.http("w1", "GET", f"app/blobs/uploads/{DIGEST}")).status == 403
    assert not rig.files("w1")


async def test_the_store_of_a_newer_version_is_not_opened(rig):
    (rig.store("w1") / "store.json").write_text('{"format": 99, "password": "x"}')
    with pytest.raises(FailedPrecondition, match="has format 99"):
        await rig.start("w1")


# --- deleting -------------------------------------------------------------------------------------


async def test_an_image_that_a_service_runs_is_not_removed_by_digest(rig):
    await rig.push(b"unused", tag="2")
    await rig.push(LAYER)
    image, catalog = rig.view.images.find("app", "1"), rig.nodes["m1"].catalog()
    rig.view.put_service(a_service(image=f"app@{image.digest}"))
    with pytest.raises(FailedPrecondition, match="services run this image"):
        await catalog.remove("app", image.digest)
    await catalog.remove("app", "2")
    assert tags(rig) == [("1",)]


async def test_an_image_that_is_pushed_again_during_its_removal_stays(rig, monkeypatch):
    await rig.push(LAYER)
    image, propose = rig.view.images.find("app", "1"), rig.propose

    async def push_first(*commands):
        await propose(PutImage(image=image))
        await propose(*commands)

    monkeypatch.setattr(rig, "propose", push_first)
    with pytest.raises(FailedPrecondition, match="changed just now"):
        await rig.nodes["m1"].catalog().remove("app", "1")
    assert tags(rig) == [("1",)]


async def test_removing_one_of_two_tags_keeps_the_image(rig):
    for tag in "12":
        await rig.push(LAYER, tag=tag)
    await rig.nodes["m1"].catalog().remove("app", "1")
    assert tags(rig) == [("2",)]


async def test_a_registry_client_that_deletes_the_last_tag_keeps_the_image(rig):
    await rig.push(LAYER)
    assert (await rig.http("m1", "DELETE", "app/manifests/1")).status == 202
    assert tags(rig) == [()]


async def test_a_sweep_spares_held_blobs_and_removes_only_deleted_images_from_the_engine(rig):
    await rig.push(LAYER)
    node, held = rig.nodes["m1"], rig.view.images.find("app", "1")
    deleted = f"{node.address}/{IMAGE.id}"
    pulled = [f"{node.address}/{held.id}", deleted, f"registry.example/{IMAGE.id}"]
    node.engine.untagged_digests.return_value = pulled
    await node.sweep(lease_life=0)
    assert rig.files("m1") == set(held.blobs)
    assert [call.args for call in node.engine.remove_image.await_args_list] == [(deleted,)]


async def test_the_last_copy_of_an_image_stays_listed_even_if_its_check_fails(rig):
    await rig.push(LAYER)
    (rig.store("m1") / "blobs" / DIGEST).unlink()
    image = rig.view.images.find("app", "1")
    rig.view.images.put(replace(image, holders=("m1", "removed")))
    await rig.nodes["m1"].await_hand_over("removed")
    assert "m1" in rig.view.images.get(image.id).holders


async def test_an_image_without_holders_is_found_on_the_node_that_has_its_files(rig):
    """After a restore, a surviving machine has another ID."""
    await rig.push(LAYER)
    for blob in (rig.store("m1") / "blobs").iterdir():
        blob.rename(rig.store("w2") / "blobs" / blob.name)
    image = rig.view.images.find("app", "1")
    rig.view.images.put(replace(image, holders=("lost",)))
    await rig.nodes["m1"].await_hand_over("lost")  # wakes the leader
    await eventually(lambda: rig.view.images.get(image.id).holders == ("w2",))
    assert not any(rig.leader.tasks[0].faults().values())


async def test_a_drained_node_keeps_its_images(rig):
    await rig.push(LAYER)
    rig.stop("w1", "w2", "w3")
    rig.view.images.put(replace(rig.view.images.find("app", "1"), cached=True))
    assert not (await rig.nodes["m1"].await_hand_over("m1")).pending
    assert rig.view.images.find("app", "1").holders == ("m1",)


# --- files ----------------------------------------------------------------------------------------


@pytest.fixture
def blobs(tmp_path):
    store = BlobStore(tmp_path)
    store.put(DIGEST, LAYER)
    return store


def test_a_sweep_spares_a_blob_with_an_open_lease(blobs):
    with blobs.lease("app", DIGEST):
        blobs.release("app", [DIGEST])  # another push of the repository has ended
        blobs.sweep((), used_before=NEVER, leased_before=NEVER)
    assert blobs.size(DIGEST) == len(LAYER)


def test_a_sweep_spares_a_file_that_is_being_written(blobs):
    with blobs.writer("upload", sync=False):
        blobs.sweep((), used_before=NEVER, leased_before=NEVER)
        assert (blobs.ingest / "upload").exists()


def test_an_intact_blob_that_is_reported_as_damaged_is_kept(blobs):
    assert not blobs.remove_if_damaged(DIGEST)
    assert blobs.size(DIGEST) == len(LAYER)


def test_persisting_a_blob_syncs_its_file_and_then_its_folder(blobs, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(stat.S_IFMT(os.fstat(fd).st_mode)))
    assert blobs.not_persisted([DIGEST]) == [DIGEST]
    blobs.persist([DIGEST])
    assert (synced, blobs.not_persisted([DIGEST])) == ([stat.S_IFREG, stat.S_IFDIR], [])


def test_a_blob_cannot_grow_beyond_the_size_limit(blobs):
    with pytest.raises(NoSpace, match="a layer has at most"):
        blobs.require_space(1, MAX_BLOB_BYTES)


# --- the cache ------------------------------------------------------------------------------------


class Upstream(http.server.BaseHTTPRequestHandler):
    """A registry that answers from ``server.files``, by the last part of the path.

    With a ``server.realm``, it requires a token and names that token service.
    The first transfer of a large blob breaks off.
    """

    def do_GET(self):
        name = self.path.partition("?")[0].rpartition("/")[2]
        if self.server.realm and name != "token" and self.headers["Authorization"] != "Bearer t":
            self.send_response_only(401)
            self.send_header("WWW-Authenticate", f'Bearer realm="{self.server.realm}"')
            self.end_headers()
            return
        offset = int(self.headers.get("Range", "bytes=0-")[6:-1]) * self.server.resumes
        body = self.server.files[name][offset:]
        self.send_response_only(206 if offset else 200)
        self.send_header("Docker-Content-Digest", digest_of(body))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if len(body) > CHUNK and name not in self.server.cut:
            self.server.cut.add(name)
            body = body[:-1]
        self.wfile.write(body * (self.command == "GET"))

    do_HEAD = do_GET  # noqa: N815 - the name that http.server calls


async def cache(rig, files, realm="", *, layer=LAYER, resumes=True):
    """Cache ``app:1`` by its digest, from a registry in which ``files`` replace the image's own."""
    blobs = image_blobs(layer)
    with http.server.HTTPServer(("127.0.0.1", 0), Upstream) as server:
        server.files = {digest_of(blob): blob for blob in blobs} | {"1": blobs[-1]} | files
        url = f"http://127.0.0.1:{server.server_port}"
        reference = ImageReference.parse(f"{url[7:]}/app:1@{digest_of(blobs[-1])}")
        rig.set(cache=url)
        server.realm, server.resumes, server.cut = realm.format(url=url), resumes, set()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            await rig.nodes["m1"].mirror(Download(reference), {"amd64"})
        finally:
            server.shutdown()


@pytest.mark.parametrize(("files", "expected"), [({}, ("1",)), ({"1": b"another image"}, ())])
async def test_a_cached_image_gets_a_tag_only_if_its_registry_confirms_it(rig, files, expected):
    await cache(rig, files)
    assert tags(rig) == [expected]


@pytest.mark.parametrize("blob", image_blobs(LAYER), ids=["layer", "config", "manifest"])
async def test_a_blob_that_does_not_match_its_digest_is_not_cached(rig, blob):
    with pytest.raises(SwarmletError, match=digest_of(blob)):
        await cache(rig, {digest_of(blob): blob[::-1]})
    assert not rig.view.images
    assert digest_of(blob) not in rig.files("m1")


@pytest.mark.parametrize("resumes", [True, False])
async def test_a_download_that_breaks_off_continues_with_or_without_ranges(rig, resumes):
    layer = random.Random(1).randbytes(3 * CHUNK)
    await cache(rig, {}, layer=layer, resumes=resumes)
    assert digest_of(layer) in rig.files("m1")


@pytest.mark.parametrize(
    ("challenge", "parameters"),
    [
        ('Bearer realm="a",scope="x:pull,push"', {"realm": "a", "scope": "x:pull,push"}),
        ('Bearer realm="a", service=plain', {"realm": "a", "service": "plain"}),
        ('Bearer realm=,service="",word', {"service": ""}),
    ],
)
def test_the_parameters_of_www_authenticate_may_be_quoted_or_unquoted(challenge, parameters):
    assert _challenge_parameters(challenge) == parameters


async def test_a_registry_may_name_a_web_service_for_tokens_but_no_local_file(rig, tmp_path):
    (file := tmp_path / "token").write_text('{"token": "t"}')
    with pytest.raises(SwarmletError, match="names no usable token service"):
        await cache(rig, {}, realm=f"{file.as_uri()}#")
    await cache(rig, {"token": file.read_bytes()}, realm="{url}/token")
    assert tags(rig) == [("1",)]


async def test_a_node_can_request_image_caching_only_for_its_own_tasks(rig):
    registry = rig.nodes["w3"].address  # any registry will do: the image is cached already
    name, world = f"{registry}/{IMAGE.id}", World()
    world.nodes(a_node("w1"))
    world.service(a_service(replicas=1, image=name))
    world.run()
    (task,) = world.running()
    rig.view.put_service(world.found())
    rig.view.put_task(task)
    rig.set(cache=f"http://{registry}")
    rig.view.images.put(replace(IMAGE, id=name.replace(":", "__", 1), cached=True, holders=("m1",)))
    request = messages.AwaitCached(task.id)
    assert await rig.nodes["w1"].call_catalog(request) == messages.ImageProgress()
    assert (await rig.nodes["w2"].call_catalog(request)).problem


async def test_only_a_node_that_pulls_an_image_for_a_plan_may_request_its_caching(rig):
    registry = rig.nodes["w3"].address
    name = f"{registry}/{IMAGE.id}"
    job = a_service(replicas=1, image=name, placement=Placement(constraints=("node.id==w1",))).spec
    steps = (
        PlanStep(service="migrate", spec=msgspec.msgpack.encode(job)),
        PlanStep(service="app", stops_for=("migrate",)),
    )
    plan = Plan(id="p", kind=PlanKind.DEPLOYMENT, state=PlanState.RUNNING, steps=steps)
    store_plan(rig.view, "shop", plan)
    rig.set(cache=f"http://{registry}")
    rig.view.images.put(replace(IMAGE, id=name.replace(":", "__", 1), cached=True, holders=("m1",)))
    request = messages.AwaitCached("p/migrate")
    assert await rig.nodes["w1"].call_catalog(request) == messages.ImageProgress()
    assert (await rig.nodes["w2"].call_catalog(request)).problem
