"""``stack rm --volumes`` removes a stack's data, or names what stays."""

from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.volumes.requests import ASIDE_LABEL, RESTORED_LABEL, SNAPSHOTS

from tests.commands.stacks.shop import Shop

STACK = """
services:
  db: {image: "app:1", volumes: ["data:/data"], deploy: {labels: {%s}}}
  web: {image: "app:1", volumes: ["shop_external:/external", "/srv/shop:/srv"]}
volumes: {data: {}, shop_external: {external: true}}
"""


def remove(shop):
    return " ".join(shop.run("stack rm --yes --volumes shop").err.split())


def test_restored_volumes_are_removed_with_the_others_unless_they_are_external(shop):
    for name in ("shop_data", "shop_external"):
        shop.engine.create_volume(name, {RESTORED_LABEL: name})
    shop.deploy(STACK % "")
    assert "shop_data on n1 stays" not in remove(shop)
    assert list(shop.engine.volumes) == ["shop_external"]


def test_stack_rm_names_each_kind_of_data_that_it_does_not_remove(make_cluster):
    shop = Shop(make_cluster(workers=1))
    shop.run("node update --availability=pause n2")
    shop.run("secret create password -", stdin="RESTIC_PASSWORD=sesame")
    shop.deploy(STACK % "swarmlet.backup.to: /mnt/backups, swarmlet.backup.secret: password")
    shop.run("volume backup shop_data")
    other = shop.cluster.machines["n2"].engine
    shop.engine.create_volume("shop_data-aside-1", {ASIDE_LABEL: "shop_data"})
    for name in ("shop_external", "shop_lost"):
        (other.root / SNAPSHOTS / name / "1/data").mkdir(parents=True)
    for engine in (shop.engine, other):
        engine.create_volume("shop_files", {STACK_LABEL: "shop"})["Options"] = {"type": "nfs"}
    said = remove(shop)
    assert said.count(" stay") == 6, said
    for text in (
        "swarmlet volume rm --node n1 shop_data-aside-1",
        "swarmlet volume rm --node n1 shop_external",
        "swarmlet volume rm -f shop_lost",
        "shop_files stay in its storage",
        "/srv/shop stay",
        "/mnt/backups stay",
    ):
        assert text in said
    assert sorted(shop.engine.volumes) == ["shop_data-aside-1", "shop_external"]


def test_a_manager_of_an_older_release_is_not_asked_for_the_volumes_of_a_stack(shop):
    route = "GET /swarmlet/stacks/shop/volumes"
    shop.claim_version("0.4.0")
    remove(shop)
    assert not shop.cluster.sent(route)
    shop.cluster.script("GET /version", None)
    remove(shop)
    assert shop.cluster.sent(route)
