"""Which images leave an engine by themselves, and which tags are pulled again."""

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from swarmlet.agent.tasks.pulled_images import PulledImages
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.errors import EngineError, NotFound, Unavailable
from swarmlet.features.images.cleaning import EngineCleaner, EngineImage
from swarmlet.manager.core.assignments import service_assignment

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.fakes.world import World, a_node
from tests.unit.control.test_image_needs import NAME, deploy, digest, pinned

DAY = 24 * 3600
TAG = f"{NAME}:latest"


class Engine:
    """An engine's images by number. ``latest`` is the registry's image; None if it is away."""

    def __init__(self):
        self.tags, self.digests = {}, {}
        self.latest, self.pulls = 1, 0

    def describe(self, number):
        return {
            "Id": digest(1000 + number),
            "RepoTags": [name for name, own in self.tags.items() if own == number],
            "RepoDigests": [name for name, own in self.digests.items() if own == number],
        }

    async def images(self):
        return [self.describe(number) for number in self.numbers]

    @property
    def numbers(self):
        return sorted({*self.tags.values(), *self.digests.values()})

    async def image(self, name):
        key = f"{NAME}@{name.partition('@')[2]}" if "@" in name else name
        if key not in self.tags | self.digests:
            raise NotFound("no such image")
        return self.describe((self.tags | self.digests)[key])

    async def pull(self, name, **_):
        self.pulls += 1
        if self.latest is None:
            raise EngineError("no route to host", status=500)
        number = int(name.rpartition(":")[2], 16) if "@" in name else self.latest
        self.digests[f"{NAME}@{digest(number)}"] = number
        if "@" not in name:
            self.tags[name] = number

    async def remove_image(self, name):
        (self.digests if "@" in name else self.tags).pop(name)


class Node:
    def __init__(self, path, nursery):
        self.world, self.engine = World(), Engine()
        self.world.nodes(a_node("n1"))
        self.world.history_limit(5)
        self.puller = ImagePuller(self.engine, None, PulledImages(path))
        replica = SimpleNamespace(view=self.world.store)
        self.manager = SimpleNamespace(replica=replica, proposer=AsyncMock())
        context = feature_context(
            nodes=NodeNetwork(nursery, "m1").add("m1"),
            engine=self.engine,
            agent=SimpleNamespace(puller=self.puller),
            manager=lambda: self.manager,
        )
        self.cleaner = EngineCleaner(context)

    async def release(self, image, **how):
        service = deploy(self.world, image, **how)
        task = service_assignment(self.world.store, service, 1, "n1")
        await self.puller.fetch(task, refresh=True)
        await self.cleaner.clean(5)

    def remove_service(self):
        self.world.store.delete_service("shop_web")


@pytest.fixture
async def node(tmp_path, nursery):
    return Node(tmp_path / "pulled.json", nursery)


async def test_after_a_hundred_releases_the_engine_has_only_the_five_latest_images(node, tmp_path):
    for number in range(1, 101):
        await node.release(pinned(number))
    assert node.engine.numbers == [96, 97, 98, 99, 100]
    await node.cleaner.clean(5)
    assert len(PulledImages(tmp_path / "pulled.json").images) == 5


def test_a_digest_that_the_containerd_store_lists_among_the_tags_is_read_as_a_digest():
    entry = {"Id": "1", "RepoTags": [pinned(1), "mine:1"], "RepoDigests": ["<none>@<none>"]}
    assert EngineImage.of(entry) == ("1", ("mine:1",), (pinned(1),))


async def test_images_that_a_person_has_pulled_or_tagged_are_not_removed(node):
    await node.engine.pull(pinned(1))
    await node.engine.pull(pinned(50))
    for number in range(1, 10):
        await node.release(pinned(number))
        node.engine.tags["mine:1"] = 2
    await node.cleaner.clean(DAY)
    assert node.engine.numbers == [1, 2, 5, 6, 7, 8, 9, 50]


async def test_the_image_of_a_removed_service_stays_for_a_day(node):
    await node.release(pinned(1))
    await node.cleaner.clean(DAY)
    node.remove_service()
    await node.cleaner.clean(DAY - 1)
    assert node.engine.numbers == [1]
    await node.cleaner.clean(1)
    assert node.engine.numbers == []


async def test_without_a_quorum_no_pulled_image_is_removed_or_pruned(node):
    await node.release(pinned(1))
    await node.engine.pull(pinned(2))
    node.remove_service()
    node.manager.proposer.barrier.side_effect = Unavailable("no quorum")
    with pytest.raises(Unavailable):
        await node.cleaner.clean(DAY)
    images = list(map(EngineImage.of, await node.engine.images()))
    assert await node.cleaner.needed(images) == {digest(1001)}


async def test_a_tag_without_a_digest_is_pulled_once_for_each_version(node):
    await node.release(TAG)
    node.engine.latest = 2
    await node.release(TAG)
    assert node.engine.tags == {TAG: 1}
    await node.release(TAG, cpus=1)
    assert (node.engine.tags, node.engine.numbers) == ({TAG: 2}, [2])
    node.engine.latest = None
    await node.release(TAG, cpus=2)
    assert node.engine.tags == {TAG: 2}, "a task starts although the registry is away"


async def test_an_image_that_was_loaded_is_not_replaced_by_a_registrys(node):
    node.engine.tags[TAG] = 7
    await node.release(TAG)
    assert (node.engine.tags, node.engine.pulls) == ({TAG: 7}, 0)


async def test_a_tag_that_a_person_pulled_is_kept_after_the_cluster_has_pulled_a_newer_image_for_it(
    node,
):
    await node.engine.pull(TAG)
    node.engine.latest = 2
    await node.release(TAG)
    node.remove_service()
    await node.cleaner.clean(DAY)
    assert node.engine.tags == {TAG: 2}


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_a_low_disk_keeps_only_needed_images_and_those_of_a_person(node, has_quorum):
    await node.engine.pull(pinned(3))
    await node.release(pinned(1))
    node.remove_service()
    await node.cleaner.clean(5)
    await node.puller.describe(pinned(2), "")
    await node.puller.pulled.needs_cleaning.take()
    node.puller.pulled.note_disk(is_low=True)
    assert node.puller.pulled.needs_cleaning.is_set()
    deploy(node.world, pinned(2))
    if not has_quorum:
        node.manager.proposer.barrier.side_effect = Unavailable("no quorum")
    with suppress(Unavailable):
        await node.cleaner.clean(5)
    assert node.engine.numbers == [2, 3]


async def test_a_service_that_names_its_image_by_id_replaces_no_other_image(node):
    await node.release(pinned(1))
    node.remove_service()
    deploy(node.world, digest(7))
    await node.cleaner.clean(5)
    assert node.engine.numbers == [1]
