"""Which stack owns a volume, an image or a host name, also in a state written by 0.3.0."""

import pytest
from swarmlet.control.access.ownership import ADMIN, Owners
from swarmlet.model.access.grants import HOST, IMAGE, VOLUME
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Author, Service, StoredImage
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import commands, formats

from tests.fakes.deployers import DIGEST, grant, shop_spec, shop_world, volume


def mounting(stack, source, name="db", **fields):
    spec = shop_spec(
        f"{stack or 'admin'}_{name}", labels={STACK_LABEL: stack}, container=volume(source)
    )
    return commands.PutService(service=Service(id=spec.name, spec=spec), expect=0, **fields)


@pytest.fixture
def world():
    return shop_world()


def owner(world, name, kind=VOLUME, label=""):
    return Owners(world.store).owner(kind, name, label)


def test_a_volume_keeps_its_owner_when_another_stack_mounts_it(world):
    world.ok(mounting("shop", "shop_{{.Task.Slot}}"), mounting("blog", "shop_1", "web"))
    assert owner(world, "shop_1") == "shop"
    assert Owners(world.store).users(VOLUME, "shop_1") == {"shop", "blog"}


def test_a_volume_that_two_stacks_with_its_prefix_mount_belongs_to_the_admin(world):
    world.ok(mounting("shop", "shop_eu_data"), mounting("shop_eu", "shop_eu_data"))
    assert owner(world, "shop_eu_data") == ADMIN


def test_a_new_stack_does_not_own_older_volumes_and_images_that_have_its_prefix(world):
    world.ok(mounting("shop", "shop_data"))
    groups = tuple(VolumeGroup(names=(name,)) for name in ("shop_eu_copy", "shop_copy", "new_a_b"))
    image = StoredImage(id=f"shop_eu_web@{DIGEST}", blobs={DIGEST: 1})
    world.ok(commands.ReplaceVolumeGroups(expect={}, groups=groups))
    world.ok(commands.PutImage(image=image))
    world.ok(mounting("shop_eu", "shop_eu_data"), mounting("new_a", "new_a_data"))
    assert (owner(world, "shop_eu_copy"), owner(world, "shop_eu_web", IMAGE)) == (ADMIN, ADMIN)
    assert (owner(world, "shop_copy"), owner(world, "new_a_b")) == ("shop", "new_a")


def test_the_stack_label_of_a_volume_decides_its_owner_despite_its_name(world):
    assert owner(world, "shop_eu_data", label="shop") == "shop"
    assert owner(world, "shop_eu_data", label="shop_eu") == "shop_eu"


@pytest.mark.parametrize(("author", "expected"), [(Author(user="root"), "shop"), (None, ADMIN)])
def test_only_an_admins_deployment_hands_a_volume_over_to_a_stack(world, author, expected):
    world.ok(mounting("", "shop_data"), commands.DeleteService(id="admin_db"))
    assert owner(world, "shop_data") == ADMIN
    world.ok(mounting("shop", "shop_data", author=author))
    assert owner(world, "shop_data") == expected


def test_a_wildcard_route_blocks_its_host_names_for_another_stack_with_the_same_grant(world):
    world.ok(*(grant(world.store, "--host *.example.com", stack) for stack in ("shop", "blog")))
    assert not Owners(world.store).is_contested("shop", HOST, "a.example.com")
    route = {"hosts": "*.example.com", "port": "80", "tls": "off"}
    labels = {f"swarmlet.http.{key}": value for key, value in route.items()}
    spec = shop_spec("blog_web", labels=labels | {STACK_LABEL: "blog"})
    world.ok(commands.PutService(service=Service(id="web", spec=spec), expect=0))
    assert Owners(world.store).is_contested("shop", HOST, "a.example.com")
    assert not Owners(world.store).is_contested("blog", HOST, "a.example.com")


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_volumes_and_images_of_an_older_release_belong_to_the_admin_if_in_doubt(world, is_upgraded):
    world.store.claims.rows.clear()
    world.store.format = formats.V0_3
    groups = (VolumeGroup(names=(name,)) for name in ("blog_prod_data", "blog_old", "shop_db_data"))
    image = StoredImage(id=f"blog_prod_web@{DIGEST}", blobs={DIGEST: 1})
    world.ok_in_format(
        formats.V0_3,
        mounting("blog", "shop_db_data", "guest"),
        mounting("shop", "shop_db_data"),
        mounting("blog", "shop_cache", "web", author=Author(user="root")),
        commands.DeleteService(id="blog_web", author=Author(user="other")),
        commands.ReplaceVolumeGroups(expect={}, groups=tuple(groups)),
        commands.PutImage(image=image),
    )
    assert not world.store.claims
    world.ok_in_format(formats.V0_4 if is_upgraded else formats.V0_3)
    names = ("shop_db_data", "blog_old", "blog_prod_data", "shop_cache")
    assert [owner(world, name) for name in names] == ["shop", "blog", ADMIN, ADMIN]
    assert [owner(world, name, IMAGE) for name in ("blog_app", "blog_prod_web")] == ["blog", ADMIN]
