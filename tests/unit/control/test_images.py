"""The catalog of images, and what the leader decides from it."""

import pytest
from swarmlet.control.images import holders as image_holders
from swarmlet.control.images import store as images
from swarmlet.errors import FailedPrecondition
from swarmlet.model.images.store import MAX_TAGS, OCI_INDEX, read_settings
from swarmlet.model.objects import Author, ImageSource, NodeState, StoredImage
from swarmlet.model.specs import Availability, ClusterSpec
from swarmlet.model.validate.specs import cluster_problems
from swarmlet.state import snapshot
from swarmlet.state.commands import ChangeImages, DeleteImages, PutImage, PutService

from tests.fakes.world import World, a_node, a_service

A, B, C, D = (f"sha256:{letter * 64}" for letter in "abcd")


def put(digest, *tags, parts=(), **fields):
    blobs = dict.fromkeys((digest, *parts), 1)
    return PutImage(image=StoredImage(id=f"app@{digest}", blobs=blobs, tags=tags, **fields))


def digests(world):
    return [image.digest for image in world.store.images.ordered()]


def collect(world, hours):
    for _ in range(hours):
        used, index = dict(filter(None, images.image_users(world.store))), world.store.index
        changes, ids = images.age_images(world.store.images.ordered(), used, elapsed=1, keep=24)
        world.ok(ChangeImages(changes=tuple(changes)), DeleteImages(ids=ids, decided_at=index))


@pytest.mark.parametrize(
    ("name", "digest"),
    [
        ("app", B),
        ("docker.io/library/app:1", A),
        ("127.0.0.1:377/app:1", A),
        (f"app:1@{B}", B),
        (f"app@{A}", A),
        ("app:2", None),
        ("127.0.0.1:5000/app:1", None),
        ("", None),
    ],
)
def test_a_task_gets_the_image_that_was_pushed_last_under_its_name(name, digest):
    world = World()
    world.ok(put(A, "1", "latest"), put(B, "latest"), put(C, "1", cached=True))
    restored = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    for store in (world.store, restored):
        assert images.image_source(store, name) == (digest and ImageSource(f"app@{digest}"))


def test_a_push_with_too_many_tags_is_refused_and_changes_nothing():
    world = World()
    world.ok(put(A, *map(str, range(MAX_TAGS))), put(B, "last"))
    assert "at most 100 tags" in world.do(put(A, "last"))[0].message
    assert world.store.images.find("app", "last").digest == B


def test_an_unused_image_expires_unless_it_is_pushed_again():
    world = World()
    world.ok(put(A, "1"), put(B, "2"))
    collect(world, 24)
    assert digests(world) == [A, B]
    world.ok(put(B, "2"))
    collect(world, 1)
    assert digests(world) == [B]


def test_the_image_of_an_old_service_revision_is_kept_with_its_manifests_and_signatures():
    world = World()
    world.ok(put(A), put(B, parts=[A], media_type=OCI_INDEX), put(C, subject=A), put(D, "9"))
    version = 0
    for image in (f"app@{B}", "other:1", "other:2"):
        service = a_service(image=image, replicas=0)
        world.ok(PutService(service=service, expect=version, author=Author()))
        version = world.store.index
    collect(world, 25)
    assert digests(world) == [A, B, C]


def test_a_prune_spares_images_that_were_pushed_or_deployed_while_it_ran():
    world = World()
    world.ok(put(A), put(B), put(C))
    ids = images.prunable(world.store.images.ordered(), (), tagged=False)
    deletion = DeleteImages(ids=tuple(ids), decided_at=world.store.index)
    world.ok(put(A))
    world.service(a_service(image=f"app@{B}"))
    world.ok(deletion)
    assert digests(world) == [A, B]


def test_a_down_image_holder_is_replaced_and_the_surplus_copy_dropped_when_it_returns():
    world = World()
    world.nodes(*map(a_node, ("n1", "n2", "n3")))

    def decision():
        (image,) = world.store.images.ordered()
        return image_holders.next_holder(world.store, image, ()), image_holders.surplus_holders(
            world.store, image
        )

    world.ok(put(A, holders=("n1", "n2")))
    assert decision() == (None, ())
    world.node_state("n1", NodeState.DOWN)
    assert decision() == ("n3", ())
    world.ok(put(A, holders=("n3",)))
    assert decision() == (None, ())
    world.node_state("n1", NodeState.READY)
    assert decision() == (None, ("n3",))


def test_an_image_held_only_by_drained_nodes_is_copied_to_an_active_one():
    world = World()
    drained = (a_node(name, availability=Availability.DRAIN) for name in ("n1", "n2", "n3"))
    world.nodes(*drained)
    world.ok(put(A, holders=("n1", "n2")))
    assert image_holders.next_holder(world.store, *world.store.images.ordered(), ()) is None
    world.nodes(a_node("n4"))
    assert image_holders.next_holder(world.store, *world.store.images.ordered(), ()) == "n4"
    world.ok(put(A, holders=("n4",)))
    assert image_holders.surplus_holders(world.store, *world.store.images.ordered()) == ("n2",)


def test_removing_a_node_with_the_last_copy_of_a_tagged_or_used_image_is_refused():
    world = World()
    world.nodes(a_node("n1", state=NodeState.DOWN), a_node("n2"))
    world.ok(put(A, holders=("n1",)), put(B, "2", holders=("n1",), cached=True))
    world.ok(put(C, "3", holders=("n1", "n2")))
    image_holders.require_other_copies(world.store, "n1")
    world.service(a_service(image=f"app@{A}"))
    world.node_state("n2", NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match=f"has the images app:3, app@{A}"):
        image_holders.require_other_copies(world.store, "n1")


def test_service_notes_report_that_no_holder_of_the_image_is_up():
    world = World()
    world.nodes(a_node("n1", state=NodeState.DOWN))
    world.ok(put(A, "1", holders=("n1",)))
    assert "push it again" in next(images.holder_notes(world.store, a_service()))


@pytest.mark.parametrize(("key", "text"), [("copies", "0"), ("keep", "soon"), ("cache", "true")])
def test_a_malformed_image_setting_is_refused_and_ignored_if_stored(key, text):
    labels = {f"swarmlet.images.{key}": text}
    assert [p.path for p in cluster_problems(ClusterSpec(labels=labels))] == [
        f"Labels.swarmlet.images.{key}"
    ]
    assert read_settings(labels) == read_settings({})
