"""Which images are copied from registries, which are still needed, and what a tag stands for."""

import pytest
from msgspec.structs import replace
from swarmlet.control.images import mirror, needs, tags
from swarmlet.control.images import store as images
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model.https.acme_settings import DNS, OFFICIAL_LEGO, PINNED_LEGO
from swarmlet.model.images.store import OCI_INDEX
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Author, NodeState, StoredImage
from swarmlet.model.specs import Placement, Platform
from swarmlet.state import formats, history
from swarmlet.state.commands import ChangeImages, ImageChange, PutCluster, PutImage, PutService

from tests.fakes.world import World, a_node, a_service

NAME = "reg.example/app"
ARM = Platform(architecture="aarch64", os="linux")
BOTH = (Platform(architecture="amd64", os="linux"), Platform(architecture="arm64", os="linux"))


def digest(number):
    return f"sha256:{number:064x}"


def pinned(number, tag="latest"):
    return f"{NAME}:{tag}@{digest(number)}"


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n1"), a_node("n2"))
    world.history_limit(5)
    return world


def deploy(world, image, stack="shop", login="", **how):
    service = a_service(f"{stack}_web", image=image, labels={STACK_LABEL: stack}, **how)
    old = world.store.service(service.id)
    service = replace(service, registry_auth=login, previous_spec=old and old.spec)
    world.ok(PutService(service=service, expect=old.version if old else 0, author=Author()))
    return world.found(service.id)


def put(world, number, *tags, parts=(), **fields):
    world.pass_time(1)
    blobs = dict.fromkeys(map(digest, (number, *parts)), 1)
    fields = {"holders": ("n1",), "architectures": ("amd64",)} | fields
    world.ok(
        PutImage(image=StoredImage(id=f"{NAME}@{digest(number)}", blobs=blobs, tags=tags, **fields))
    )


def choose(world, **settings):
    cluster = world.store.cluster
    labels = {f"swarmlet.images.{name}": value for name, value in settings.items()}
    changed = replace(cluster, spec=replace(cluster.spec, labels=labels))
    world.ok(PutCluster(cluster=changed, expect=cluster.version))


def numbers(ids):
    return sorted(int(ident.rpartition(":")[2], 16) for ident in ids)


def used(world):
    return dict(filter(None, images.image_users(world.store)))


# --- copies of registries' images ---------------------------------------------------------------


def test_a_mirrored_private_image_is_open_only_to_stacks_whose_login_the_registry_accepted(world):
    shop, other = deploy(world, pinned(1), login="a"), deploy(world, pinned(1), "other")
    world.settle()

    def sources():
        tasks = world.store.tasks()
        return {t.service_id for t in tasks if build_assignment(world.store, t).image_source}

    assert mirror.missing_copy(world.store, shop)[1:] == ("shop", "a")
    put(world, 1, cached=True, open_to=("shop",))
    assert sources() == {"shop_web"}
    assert mirror.missing_copy(world.store, shop) is None
    assert mirror.missing_copy(world.store, other)[1:] == ("", ""), "it asks without a login"
    put(world, 1, cached=True, open_to=("other",))
    assert sources() == {"shop_web", "other_web"}
    assert images.image_source(world.store, pinned(1), "third") is None
    put(world, 1, cached=True)
    assert images.image_source(world.store, pinned(1), "third"), "anybody may pull it by now"


def test_no_login_is_used_while_an_older_manager_would_drop_the_list_of_stacks(world):
    service = deploy(world, pinned(1), login="a")
    world.store.format = formats.V0_4
    assert mirror.missing_copy(world.store, service) is None
    assert mirror.download_for(world.store, service, pinned(1)).login == ""


def test_a_login_is_not_sent_to_the_registry_of_an_earlier_version(world):
    service = deploy(world, pinned(1), login="a")
    assert mirror.download_for(world.store, service, f"other.example/app@{digest(2)}").login == ""


@pytest.mark.parametrize("image", [f"{NAME}:1", f"127.0.0.1:377/app@{digest(1)}", digest(1)])
def test_only_a_registrys_image_with_a_digest_is_copied(world, image):
    assert mirror.missing_copy(world.store, deploy(world, image)) is None


def test_an_image_is_copied_again_if_its_holders_are_down(world):
    service = deploy(world, pinned(1))
    put(world, 1, cached=True)
    world.node_state("n1", NodeState.DOWN)
    assert mirror.missing_copy(world.store, service)
    assert images.image_source(world.store, pinned(1), "shop"), "an engine may have it by that name"


def test_an_image_is_copied_again_for_a_new_architecture_that_may_run_it(world):
    anywhere = deploy(world, pinned(1))
    confined = deploy(world, pinned(1), "other", placement=Placement(constraints=("node.id==n1",)))
    put(world, 1, cached=True, platforms=BOTH)
    assert mirror.missing_copy(world.store, anywhere) is None
    world.nodes(a_node("pi", platform=ARM))
    download = mirror.missing_copy(world.store, anywhere)
    assert mirror.architectures_to_copy(world.store, download) == {"amd64", "arm64"}
    assert mirror.missing_copy(world.store, confined) is None


def test_no_image_is_mirrored_or_kept_if_mirroring_is_turned_off(world):
    service = deploy(world, pinned(1))
    choose(world, mirror="false")
    assert mirror.missing_copy(world.store, service) is None
    put(world, 1, cached=True)
    assert not used(world)


# --- what is needed -----------------------------------------------------------------------------


def release(world, count, *, cached):
    for number in range(1, count + 1):
        put(world, number, *([] if cached else ["latest"]), cached=cached)
        deploy(world, pinned(number))


@pytest.mark.parametrize(
    ("cached", "kept"), [(True, needs.RECENT_IMAGES), (False, history.KEPT + 1)]
)
def test_the_image_store_keeps_a_fixed_number_of_a_services_earlier_images(world, cached, kept):
    release(world, 40, cached=cached)
    assert numbers(used(world)) == list(range(41 - kept, 41))
    replaced = images.superseded(world.store.images.ordered(), used(world))
    assert numbers(replaced) == list(range(1, 41 - kept))


def test_mistyped_tags_do_not_displace_the_images_of_earlier_releases_from_the_store(world):
    release(world, 2, cached=True)
    for number in range(needs.RECENT_IMAGES):
        deploy(world, f"{NAME}:typo{number}")
    assert numbers(used(world)) == [1, 2]


def test_later_releases_do_not_replace_a_pushed_tag_or_the_parts_of_a_kept_index(world):
    put(world, 100, "v1")
    put(world, 101)
    put(world, 102, "v2", parts=(101,), media_type=OCI_INDEX)
    put(world, 103)
    put(world, 104, parts=(103,), media_type=OCI_INDEX)
    release(world, history.KEPT, cached=False)
    assert numbers(images.superseded(world.store.images.ordered(), used(world))) == [103, 104]


def needed(world, names, pulled):
    uses = list(filter(None, needs.image_uses(world.store)))
    return needs.needed_in_engine(world.store, uses, names, pulled)


def test_an_engine_keeps_legos_image_by_its_tag_and_by_its_digest(world):
    cluster = world.store.cluster
    spec = replace(cluster.spec, labels={DNS.name: "example.com=rfc2136:key"})
    world.ok(PutCluster(cluster=replace(cluster, spec=spec), expect=cluster.version))
    names = {OFFICIAL_LEGO, PINNED_LEGO}
    assert needed(world, names, pulled=names) == names


def test_an_engine_keeps_an_old_image_only_if_it_cannot_be_pulled_again(world):
    for number in range(1, 9):
        deploy(world, f"app:{number}")
    names = [f"app:{number}" for number in range(10)]
    assert sorted(needed(world, names, pulled=names)) == names[4:9]
    assert sorted(needed(world, names, pulled=())) == names[1:9]


@pytest.mark.parametrize(
    ("image", "name"),
    [
        (pinned(1), f"{NAME}@{digest(1)}"),
        (pinned(1), f"127.0.0.1:378/{NAME}@{digest(1)}"),
        (f"{NAME}:pushed", f"127.0.0.1:377/{NAME}@{digest(2)}"),
        ("nginx", "docker.io/library/nginx:latest"),
        ("app:1", "localhost/app:1"),
        (digest(3).removeprefix("sha256:"), digest(3)),
    ],
)
def test_a_needed_image_is_known_by_each_name_that_engines_give_it(world, image, name):
    put(world, 2, "pushed")
    deploy(world, image)
    assert needed(world, [name, f"{NAME}@{digest(9)}", pinned(9)], pulled=[name]) == {name}


# --- tags ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("versions", "carries"),
    [
        ([pinned(1)], True),
        ([pinned(1, "17")], False),
        ([pinned(1, "16"), pinned(2, "17")], False),
        ([f"{NAME}:17", pinned(1, "17")], False),
        ([pinned(1, "main"), pinned(2, "main")], True),
        ([pinned(1, "main"), pinned(2, "fix"), pinned(3, "main")], True),
    ],
)
def test_a_tag_is_expected_to_get_new_releases_if_it_is_latest_or_has_changed_its_digest(
    world, versions, carries
):
    for image in versions:
        service = deploy(world, image)
    assert tags.carries_releases(world.store, service) is carries


def test_a_latest_tag_pushed_to_the_cluster_is_not_expected_to_get_new_releases(world):
    put(world, 1)
    assert not tags.carries_releases(world.store, deploy(world, pinned(1)))


def build(world, number, stack):
    put(world, number, "latest", built_for=(stack,))
    deploy(world, pinned(number), stack)


def taken_by(world, stack):
    """The number of the image that a deployment without --build gets; None for the registry's."""
    image = tags.kept_image(world.store, NAME, stack) or world.store.images.resolve(NAME)
    return image and numbers([image.id])[0]


def test_a_stack_keeps_its_own_build_when_another_stack_builds_the_same_tag(world):
    build(world, 1, "prod")
    build(world, 2, "staging")
    assert (taken_by(world, "prod"), taken_by(world, "staging")) == (1, 2)
    build(world, 3, "prod")
    build(world, 1, "staging")
    assert (taken_by(world, "prod"), taken_by(world, "staging")) == (3, 1)


def test_a_stack_returns_to_its_own_build_after_dockers_client_gave_it_another(world):
    build(world, 1, "prod")
    build(world, 2, "staging")
    deploy(world, pinned(2), "prod")
    assert taken_by(world, "prod") == 1


def test_a_stack_that_was_removed_returns_to_its_last_build(world):
    put(world, 1, "latest", built_for=("prod",))
    build(world, 2, "staging")
    assert taken_by(world, "prod") == 1


@pytest.mark.parametrize("number", [2, 3])
def test_an_image_that_a_pipeline_has_pushed_reaches_every_stack(world, number):
    build(world, 1, "prod")
    build(world, 2, "staging")
    put(world, number, "latest")
    assert taken_by(world, "prod") == number
    deploy(world, pinned(number), "prod")
    build(world, 4, "staging")
    assert taken_by(world, "prod") == number


def test_a_stack_that_never_builds_keeps_using_the_images_that_another_stack_builds(world):
    build(world, 1, "staging")
    assert tags.foreign_builder(world.store, deploy(world, pinned(1), "prod").spec) == "staging"
    build(world, 2, "staging")
    assert taken_by(world, "prod") == 2


def test_a_stack_returns_to_the_registry_only_if_the_tag_of_its_own_build_is_removed(world):
    build(world, 1, "prod")
    build(world, 2, "staging")
    world.ok(ChangeImages(changes=(ImageChange(id=f"{NAME}@{digest(2)}", remove_tag="latest"),)))
    assert (taken_by(world, "prod"), taken_by(world, "staging")) == (1, None)
