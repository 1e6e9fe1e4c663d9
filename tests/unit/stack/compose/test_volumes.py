"""Volumes without a name, folders of the nodes, and the policy that keeps services with both."""

import msgspec
import pytest
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.anchors import anchor_of, is_anchor

from tests.unit.stack.compose.rewritten import Rewritten, refusals, rewritten
from tests.unit.stack.compose.test_local_mounts import compose, volumes


def policy(result: Rewritten, service: str) -> str | None:
    return result.spec(service)["Labels"].get("swarmlet.volumes.policy")


def anchors(result: Rewritten, service: str) -> set[str]:
    return set(filter(is_anchor, volumes(result, service).values()))


def deployed(result: Rewritten) -> dict[str, ServiceSpec]:
    return {n: msgspec.convert(result.spec(n), ServiceSpec) for n in result.tree["services"]}


def test_anonymous_volumes_and_those_of_the_image_get_a_name_for_each_replica(tmp_path):
    text = """
        services:
          db: {image: app, volumes: [/cache, "own:/own"], tmpfs: "/run:size=1m"}
        volumes: {own: }
    """
    first = rewritten(tmp_path, text, image_volumes={"db": ["/own/", "/own/data", "/run"]})
    assert volumes(first, "db").keys() == {"/cache", "/own", "/own/data"}
    assert volumes(first, "db")["/own/data"] == "shop_db-own-data-1b1617-{{.Task.Slot}}"
    assert first.decisions == [
        "anonymous volumes are kept: /cache of db",
        "volumes that images declare are kept: /own/data of db",
    ]

    # Nothing is known of the image now.
    second = rewritten(tmp_path, text, deployed=deployed(first))
    assert second.spec("db") == first.spec("db")
    assert second.decisions == []


def test_volumes_from_is_followed_through_a_chain_of_services(tmp_path):
    text = """
        services:
          backup: {image: app, volumes_from: ["web:ro"]}
          web: {image: app, volumes_from: [app], volumes: ["./other:/b"]}
          app: {image: app, volumes: [/a, /b, "./c:/c"]}
    """
    result = rewritten(tmp_path, text)
    app, web = volumes(result, "app"), volumes(result, "web")
    assert (web["/a"], web["/c"]) == (app["/a"], app["/c"])
    assert web["/b"] != app["/b"]
    assert volumes(result, "backup") == web
    assert all(mount["read_only"] for mount in result.tree["services"]["backup"]["volumes"])
    assert [each.service for each in result.stack.after["shop_web"]] == ["shop_app"]


@pytest.mark.parametrize(
    ("lender", "reason"),
    [
        ("container:x", "mount its volumes as external ones"),
        ("wep", "did you mean web?"),
        ("web", "these services take each other's volumes"),
    ],
)
def test_volumes_from_needs_another_service_of_the_stack(tmp_path, lender, reason):
    problems = refusals(tmp_path, f"services: {{web: {{image: app, volumes_from: ['{lender}']}}}}")
    assert any(reason in problem for problem in problems)


def test_services_stay_together_with_a_folder_that_one_of_them_writes(tmp_path):
    text = compose(
        db=["/srv/shop/db:/db", "./logs:/logs"],
        backup=["/srv/shop:/all:ro"],
        viewer=["./logs:/logs:ro"],
        other=["/srv/shop/other:/other:ro"],
    )
    result = rewritten(tmp_path, text)
    assert anchors(result, "db") == {f"shop_{anchor_of('/srv/shop/db').key}"}
    assert anchors(result, "backup") == anchors(result, "viewer") == anchors(result, "db")
    assert [policy(result, name) for name in ("db", "backup", "viewer")] == ["stay"] * 3
    assert policy(result, "other") is None
    assert [warning.partition(";")[0] for warning in result.warnings] == [
        "services.other.volumes[0]: each node has its own /srv/shop/other"
    ]
    assert result.tree["services"]["db"]["volumes"][0]["bind"] == {"create_host_path": True}


@pytest.mark.parametrize("later", ["/srv/shop:/a:ro", "/srv/shop/part:/a", "/srv:/a"])
def test_a_service_stays_tied_to_its_node_when_its_mount_of_a_host_folder_changes(tmp_path, later):
    first = rewritten(tmp_path, compose(db=["/srv/shop:/a"]))
    second = rewritten(tmp_path, compose(db=[later]), deployed=deployed(first))
    assert anchors(first, "db") <= anchors(second, "db")


def test_mounts_of_system_paths_do_not_tie_a_service_to_a_node(tmp_path):
    paths = ["/etc/localtime", "/dev/dri", "/run/dbus", "/srv/app.sock", "/"]
    mounts = [f"{path}:/host/{index}" for index, path in enumerate(paths)]
    result = rewritten(tmp_path, compose(a=mounts, b=[*mounts, "/srv/data:/data"]))
    assert (anchors(result, "a"), policy(result, "a")) == (set(), None)
    assert result.tree["services"]["a"]["volumes"][1] == mounts[1]  # it is not created


def test_services_that_share_a_folder_under_run_are_tied_to_one_node(tmp_path):
    result = rewritten(tmp_path, compose(a=["/run/app:/s"], b=["/run/app:/s"], c=["/run/c:/s"]))
    assert anchors(result, "a") == anchors(result, "b") != set()
    assert anchors(result, "c") == set()


def test_the_volume_policy_is_written_out_unless_the_file_sets_one_or_none_can_apply(tmp_path):
    text = """
        services:
          db: {image: app, volumes: ["data:/d"]}
          web: {image: app, volumes: ["media:/d"], deploy: {replicas: 3}}
          cache: {image: app, volumes: ["data:/d"], deploy: {x-swarmlet: {volumes: {policy: none}}}}
          agent: {image: app, volumes: ["own:/d"], deploy: {mode: global}}
          filer: {image: app, volumes: ["nfs:/d"]}
          first: {image: app, volumes: ["kept:/d"]}
          last: {image: app, volumes: ["kept:/d"], deploy: {labels: [swarmlet.volumes.policy=stay]}}
        volumes: {data: , media: , own: , kept: , nfs: {driver_opts: {type: nfs}}}
    """
    result = rewritten(tmp_path, text)
    assert {name: policy(result, name) for name in result.tree["services"]} == {
        "db": "move",
        "web": "move",
        "cache": "none",
        "agent": None,
        "filer": None,
        "first": "stay",
        "last": "stay",
    }
    [line] = result.decisions
    assert line.startswith("all replicas of web run on one node")
