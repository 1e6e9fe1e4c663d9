"""``stack rm --volumes`` removes a stack's data, or names what stays."""

import pytest


def data(kind, name, node=""):
    return {"Kind": kind, "Name": name, "Node": node}


@pytest.fixture
def remove(api, cli):
    for route in ("services", "networks", "secrets", "configs", "tasks"):
        api.on(f"GET /{route}", [])
    api.on("DELETE /swarmlet/stacks/shop/volumes", [])

    def remove(before, after, version="0.5.0"):
        lists = iter((before, after))
        api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": version}]})
        api.on("GET /swarmlet/stacks/shop/volumes", lambda _: next(lists))
        result = cli("stack", "rm", "--yes", "--volumes", "shop")
        assert result.status == 0, result.err
        return " ".join(result.err.split())

    return remove


def test_restored_volumes_are_removed_with_the_others(api, remove):
    before = [data("restored", "shop_data", "a"), data("other-volume", "shop_external", "a")]
    assert "stay" not in remove(before, [])
    (request,) = api.sent("DELETE /swarmlet/stacks/shop/volumes")
    assert request.query == {"restored": "shop_data"}


def test_each_kind_of_data_that_stays_is_named_once(remove):
    left = [
        data("set-aside", "shop_data-aside-1", "a"),
        data("other-volume", "shop_external", "a"),
        data("copy", "shop_external", "b"),
        data("copy", "shop_lost", "b"),
    ]
    nfs = [data("on-storage", "shop_files", node) for node in "ab"]
    said = remove([*left, *nfs, data("folder", "/srv/shop"), data("backups", "s3:host/b")], left)
    assert said.count(" stay") == 6
    for text in (
        "swarmlet volume rm --node a shop_data-aside-1",
        "swarmlet volume rm --node a shop_external",
        "swarmlet volume rm -f shop_lost",
        *("shop_files", "/srv/shop", "s3:host/b"),
    ):
        assert text in said


def test_a_manager_of_an_older_release_is_not_asked_for_the_list(api, remove):
    remove([], [], version="0.4.0")
    assert not api.sent("GET /swarmlet/stacks/shop/volumes")
