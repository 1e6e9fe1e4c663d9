"""Resolving images to digests, unreachable registries, and registry logins."""

import base64
import json
import math
from pathlib import Path

import pytest
from swarmlet.model.images.store import HUB

from tests.commands.service.helpers import create, run, spec, start, template, update, writes
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.registry import decoded_login

DIGEST = f"sha256:{'a' * 64}"
AMD64 = {"Architecture": "amd64", "OS": "linux"}
WARNING = "image {0} could not be accessed on a registry: nodes may run different versions of it"
FILE = """
services:
  web: {image: nginx}
  api: {image: nginx}
  db: {image: "reg.example:5000/team/postgres:17"}
"""
SERVER = "reg.example:5000"
POSTGRES = f"{SERVER}/team/postgres:17"
CREATE = "service create -d --name web"
DEPLOY = "stack deploy -d -c stack.yml shop"
RATE_LIMIT = (429, "too many requests")


@pytest.fixture(autouse=True)
def _stack_file(tmp_path):
    (tmp_path / "stack.yml").write_text(FILE)


@pytest.fixture
def registry(cluster):
    return cluster.world.registry


@pytest.fixture
def published(registry):
    """The pinned image for each service of the stack."""
    nginx = registry.push("nginx")
    return {"shop_web": nginx, "shop_api": nginx, "shop_db": registry.push(POSTGRES)}


@pytest.fixture
def deployed(cluster, published):
    """The same, after a deployment while both registries answered."""
    cluster.ok(*DEPLOY.split())
    return published


def images(cluster):
    specs = (service["Spec"] for service in cluster.get("/services"))
    return {each["Name"]: each["TaskTemplate"]["ContainerSpec"]["Image"] for each in specs}


def lookups(command):
    paths = (r.path for r in command.requests if r.path.startswith("/distribution/"))
    return sorted(path.removeprefix("/distribution/").removesuffix("/json") for path in paths)


def is_refused_without_a_change(command):
    return command.status != 0 and writes(command) == []


def test_create_records_the_digest_and_the_platforms(cluster, registry):
    pinned = registry.push(POSTGRES)
    assert run(cluster, f"{CREATE} --constraint node.role==manager {POSTGRES}").err == ""
    assert images(cluster) == {"web": pinned}
    placement = {"Constraints": ["node.role==manager"], "Platforms": [AMD64]}
    assert template(cluster)["Placement"] == placement


@pytest.mark.parametrize("image", [f"nginx@{DIGEST}", f"nginx:1.29@{DIGEST}", DIGEST])
def test_create_looks_up_neither_a_pinned_image_nor_an_image_id(cluster, image):
    result = run(cluster, f"{CREATE} {image}")
    assert (result.status, result.err, len(result.requests)) == (0, "", 1)
    assert images(cluster) == {"web": image}


def test_no_resolve_image_contacts_no_registry(cluster, registry):
    registry.push("nginx:1")
    registry.push("nginx:2")
    run(cluster, f"{CREATE} nginx:1")
    created = run(cluster, "service create -d --no-resolve-image --name other nginx:1")
    updated = run(cluster, "service update -d --no-resolve-image --image nginx:2 web")
    assert images(cluster) == {"web": "nginx:2", "other": "nginx:1"}
    assert template(cluster)["Placement"] == {}, "the platforms were the old image's"
    assert lookups(created) == lookups(updated) == []


@pytest.mark.parametrize(
    "failure", [(500, "dial tcp: connection refused"), (403, "no basic auth credentials")]
)
def test_image_whose_digest_cannot_be_resolved_keeps_its_tag_with_a_warning(
    cluster, registry, failure
):
    registry.failures[HUB] = failure
    result = cluster.ok(*CREATE.split(), "nginx")
    assert result.err == f"warning: {WARNING.format('nginx:latest')} ({failure[1]})\n"
    assert images(cluster) == {"web": "nginx"}


@pytest.mark.parametrize("answer", [{"Descriptor": {"digest": "../../x"}}, {}, []])
def test_a_look_up_reply_without_a_digest_leaves_the_tag_unpinned_with_a_warning(cluster, answer):
    cluster.script("GET /distribution/nginx:latest/json", (200, answer))
    result = cluster.ok(*CREATE.split(), "nginx")
    reason = "the engine's answer has no digest"
    assert result.err == f"warning: {WARNING.format('nginx:latest')} ({reason})\n"
    assert images(cluster) == {"web": "nginx"}


def test_registries_are_asked_at_the_same_time(cluster, registry, published):
    registry.delays |= {HUB: 3, SERVER: 3}
    command = cluster.start(*DEPLOY.split())
    cluster.sleep(2)
    assert lookups(command) == ["nginx:latest", POSTGRES]
    assert "warning" not in cluster.finish(command).err


def test_unresponsive_registry_times_out_with_one_warning(cluster, registry, published):
    """Two services use the image."""
    registry.delays[HUB] = math.inf
    result = run(cluster, DEPLOY)
    assert result.status == 0
    warning = f"warning: {WARNING.format('nginx:latest')} (no answer within 5 s)"
    assert [line for line in result.err.splitlines() if "warning" in line] == [warning]
    assert lookups(result).count("nginx:latest") == 1


def test_unreachable_daemon_is_not_reported_as_a_registry_error(cluster):
    wait(cluster.machines["n1"].stop_daemon)
    result = run(cluster, f"{CREATE} nginx")
    assert result.status != 0
    assert "registry" not in result.err
    assert "cannot reach the swarmlet daemon" in result.err


def test_update_resolves_the_digest_only_with_the_image_option(cluster, registry):
    old = registry.push("nginx:1")
    run(cluster, f"{CREATE} nginx:1")
    new = registry.push("nginx:1")
    result = run(cluster, "service update -d --env-add A=1 web")
    assert (result.status, lookups(result), images(cluster)) == (0, [], {"web": old})
    assert template(cluster)["Placement"] == {"Platforms": [AMD64]}
    run(cluster, "service update -d --image nginx:1 web")
    assert images(cluster) == {"web": new}


def test_retried_update_resolves_the_digest_once(cluster, registry):
    ident = create(cluster)
    registry.delays[HUB] = 3
    command = cluster.start("service", "update", "-d", "--image", "nginx:2", "web")
    cluster.until(lambda: lookups(command))
    update(cluster, "--label-add came=first")
    assert cluster.finish(command).err.count("warning") == 1
    assert writes(command).count(f"POST /services/{ident}/update") == 2
    assert lookups(command) == ["nginx:2"]
    assert (images(cluster), spec(cluster)["Labels"]) == ({"web": "nginx:2"}, {"came": "first"})


def test_stack_deploy_keeps_the_files_image_name_in_a_label(cluster, deployed):
    assert images(cluster) == deployed
    assert spec(cluster, "shop_web")["Labels"]["com.docker.stack.image"] == "nginx"
    assert len(cluster.sent("GET /distribution/nginx:latest/json")) == 1


@pytest.mark.parametrize(
    ("when", "moves"), [("always", True), ("changed", False), ("never", False)]
)
def test_moved_tag_updates_services_only_with_resolve_image_always(
    cluster, registry, deployed, when, *, moves
):
    moved = dict.fromkeys(("shop_web", "shop_api"), registry.push("nginx"))
    result = run(cluster, f"{DEPLOY} --resolve-image {when}")
    assert result.err.count("unchanged") == (1 if moves else 3)
    assert images(cluster) == deployed | (moved if moves else {})
    assert bool(lookups(result)) == moves


def test_a_fixed_tag_that_cannot_be_looked_up_keeps_its_digest_and_the_last_line_says_so(
    cluster, registry, deployed
):
    registry.failures[SERVER] = RATE_LIMIT
    moved = dict.fromkeys(("shop_web", "shop_api"), registry.push("nginx"))
    first, *_, last = cluster.ok(*DEPLOY.split()).err.splitlines()
    assert images(cluster) == deployed | moved
    assert first == (
        f"warning: image {POSTGRES} could not be accessed on a registry:"
        " the service keeps its old digest (too many requests)"
    )
    assert last == f"not checked for a newer image: {POSTGRES}"


@pytest.mark.parametrize(("server", "image"), [(HUB, "nginx:latest"), (SERVER, POSTGRES)])
def test_a_deployment_changes_nothing_if_a_tag_that_is_known_to_move_cannot_be_looked_up(
    cluster, registry, deployed, server, image
):
    registry.push(POSTGRES)  # a tag that has moved once counts as one with releases
    cluster.ok(*DEPLOY.split())
    for status in (401, 404, 429, 500):
        registry.failures[server] = (status, "no luck")
        result = run(cluster, DEPLOY)
        assert is_refused_without_a_change(result)
        assert f"which release {image} is now" in result.err
        assert "--resolve-image changed keeps" in result.err
        cluster.ok(*DEPLOY.split(), "--resolve-image", "changed")


def test_a_new_service_with_latest_is_refused_at_a_rate_limit_but_not_for_an_unknown_image(
    cluster, registry
):
    registry.failures[HUB] = RATE_LIMIT
    assert is_refused_without_a_change(run(cluster, DEPLOY))
    registry.failures[HUB] = (403, "denied")
    cluster.ok(*DEPLOY.split())


def test_resolve_image_changed_resolves_only_for_new_services(cluster, registry, deployed):
    """The new service has the same image as an existing one."""
    cluster.delete("/services/shop_api")
    moved = registry.push("nginx")
    assert run(cluster, f"{DEPLOY} --resolve-image changed").err.count("unchanged") == 2
    assert images(cluster) == deployed | {"shop_api": moved}


def test_deploy_restores_the_files_image_after_a_manual_change(cluster, registry, deployed):
    update(cluster, f"--image {registry.push('httpd:2')}", "shop_web")
    assert run(cluster, f"{DEPLOY} --resolve-image changed").err.count("unchanged") == 2
    assert images(cluster) == deployed


def cache_before_a_rate_limit(cluster, image):
    """Bring a new release of a tag into the cluster's cache, and return its pinned name."""
    cluster.ok("update", "--image-cache", HUB)
    pinned = cluster.world.registry.push(image)
    start(cluster, name="other", image=pinned)
    cluster.delete("/services/other")
    cluster.world.registry.failures[HUB] = RATE_LIMIT
    return pinned


def test_cached_digest_is_used_only_for_services_without_a_digest(cluster, registry):
    Path("stack.yml").write_text(FILE.replace("nginx", "nginx:1"))
    before = {"shop_web": registry.push("nginx:1"), "shop_db": registry.push(POSTGRES)}
    cluster.ok(*DEPLOY.split())
    cluster.delete("/services/shop_api")
    cached = cache_before_a_rate_limit(cluster, "nginx:1")
    assert "cache is used, which may be outdated (too many requests)" in run(cluster, DEPLOY).err
    assert images(cluster) == before | {"shop_api": cached}


def test_a_cached_digest_of_latest_is_not_taken_for_the_newest_release(cluster):
    cache_before_a_rate_limit(cluster, "nginx")
    assert is_refused_without_a_change(run(cluster, DEPLOY))


def test_update_does_not_replace_the_services_digest_with_a_cached_one(cluster, registry):
    old = registry.push("nginx:1")
    create(cluster, image=old)
    cache_before_a_rate_limit(cluster, "nginx:1")
    assert "keeps its old digest" in run(cluster, "service update -d --image nginx:1 web").err
    assert images(cluster) == {"web": old}


@pytest.mark.parametrize("is_manager_older", [False, True])
def test_an_update_to_latest_fails_if_the_registry_does_not_say_what_that_is(
    cluster, registry, is_manager_older
):
    ident = create(cluster, image=registry.push("nginx"))
    if is_manager_older:
        cluster.script(
            f"GET /swarmlet/services/{ident}/image-tag", (404, {"message": "page not found"})
        )
    registry.failures[HUB] = (404, "not found")
    result = run(cluster, "service update -d --image nginx web")
    assert is_refused_without_a_change(result)
    assert "which release nginx:latest" in result.err


def test_digest_from_the_image_store_prints_a_notice(cluster):
    pinned = wait(push_to_store, cluster.machines["n1"], "nginx")
    assert "swarmlet image rm nginx:latest removes the tag" in run(cluster, DEPLOY).err
    assert images(cluster)["shop_web"] == pinned


def test_update_to_a_pinned_image_resolves_its_platforms(cluster, registry):
    create(cluster)
    image = registry.push("nginx").replace(":latest", "")
    assert run(cluster, f"service update -d --image {image} web").err == ""
    assert images(cluster) == {"web": image}
    assert template(cluster)["Placement"] == {"Platforms": [AMD64]}


def test_one_image_for_another_processor_stops_the_whole_deployment(cluster, registry, published):
    registry.push("nginx", architectures=["arm64"])
    result = run(cluster, "stack deploy -c stack.yml shop")
    assert result.status != 0
    assert "linux/arm64" in result.err
    cluster.sleep(1)  # the leader may act after the command has ended
    assert images(cluster) == {}


def test_a_deployment_goes_on_if_an_older_manager_checks_no_platforms(cluster, published):
    cluster.script("POST /swarmlet/services/check-platform", (404, {"message": "page not found"}))
    cluster.ok(*DEPLOY.split())
    assert images(cluster) == published


def test_new_constraints_are_checked_against_the_platforms_of_an_unchanged_image(cluster, deployed):
    moved = "web: {image: nginx, deploy: {placement: {constraints: [node.hostname==pi]}}}"
    Path("stack.yml").write_text(FILE.replace("web: {image: nginx}", moved))
    result = run(cluster, f"{DEPLOY} --resolve-image changed")
    [check] = (request for request in result.requests if request.path.endswith("/check-platform"))
    placement = check.body["TaskTemplate"]["Placement"]
    assert placement == {"Constraints": ["node.hostname==pi"], "Platforms": [AMD64]}


# --- logins -------------------------------------------------------------------------------------


def log_in(cluster, password):
    """Write Docker's config.json, as ``docker login`` does."""
    cluster.env["DOCKER_CONFIG"] = str(Path.cwd())
    auth = base64.b64encode(f"me:{password}".encode()).decode()
    Path("config.json").write_text(json.dumps({"auths": {SERVER: {"auth": auth}}}))


def stored_password(cluster, name):
    return decoded_login(cluster.world.view.service_by_name(name).registry_auth).get("password")


def test_with_registry_auth_renews_the_login_of_an_unchanged_service(cluster, deployed):
    log_in(cluster, "first")
    assert run(cluster, f"{DEPLOY} --with-registry-auth").err.count("unchanged, login renewed") == 1
    assert stored_password(cluster, "shop_db") == "first"
    log_in(cluster, "second")
    cluster.ok("service", "update", "--with-registry-auth", "shop_db")
    assert stored_password(cluster, "shop_db") == "second"
    assert "PreviousSpec" not in cluster.get("/services/shop_db")
    Path("config.json").unlink()
    assert "no login for" in run(cluster, "service update --with-registry-auth shop_db").err


def test_a_new_login_does_not_wait_for_a_deployment_that_is_stuck(cluster, published):
    lost = "  lost: {image: nginx, deploy: {placement: {constraints: [node.role==worker]}}}\n"
    Path("stack.yml").write_text(FILE + lost)
    cluster.start("stack", "deploy", "-c", "stack.yml", "shop")
    cluster.until(lambda: len(images(cluster)) == 4)
    log_in(cluster, "first")
    cluster.ok(*DEPLOY.split(), "--with-registry-auth", "--timeout=1m")
    assert stored_password(cluster, "shop_db") == "first"


def test_a_refused_login_changes_nothing_and_does_not_replace_the_stored_one(
    cluster, registry, published
):
    line = f"{DEPLOY} --with-registry-auth"
    registry.logins[SERVER] = ("me", "right")
    log_in(cluster, "wrong")
    refused = run(cluster, line)
    assert "refuses your login" in refused.err
    assert is_refused_without_a_change(refused)
    log_in(cluster, "right")
    cluster.ok(*line.split())
    log_in(cluster, "wrong")
    cluster.ok(*line.split())
    assert "refuses your login" in run(cluster, "service update --with-registry-auth shop_db").err
    assert (stored_password(cluster, "shop_db"), images(cluster)) == ("right", published)


def test_the_registry_is_asked_with_the_users_login(cluster, registry):
    pinned = registry.push(POSTGRES)
    registry.logins[SERVER] = ("me", "pass:word")
    log_in(cluster, "pass:word")
    run(cluster, f"{CREATE} --with-registry-auth {POSTGRES}")
    assert (images(cluster), stored_password(cluster, "web")) == ({"web": pinned}, "pass:word")
    without = run(cluster, f"service create -d {POSTGRES}")
    assert not [request for request in without.requests if "X-Registry-Auth" in request.headers]


@pytest.mark.parametrize(
    ("script", "reason"),
    [("echo the keychain is locked; exit 1", "is locked"), ("echo hunter2", "not a JSON object")],
)
def test_a_credential_helper_that_fails_stops_a_deployment_before_any_change(
    cluster, tmp_path, script, reason
):
    program = tmp_path / "docker-credential-store"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    (tmp_path / "config.json").write_text('{"credsStore": "store"}')
    cluster.env |= {"PATH": str(tmp_path), "DOCKER_CONFIG": str(tmp_path)}
    result = run(cluster, f"{DEPLOY} --with-registry-auth")
    assert (result.status, writes(result)) == (2, [])
    assert reason in result.err
    assert "hunter2" not in result.err


LOOK_UP = "POST /swarmlet/images/lookup"


@pytest.fixture
def _over_ssh(monkeypatch):
    monkeypatch.setattr("swarmlet.client.api.Client.is_over_ssh", True)


@pytest.mark.usefixtures("_over_ssh")
def test_over_ssh_one_request_finds_all_digests_and_is_not_audited(cluster, published):
    assert lookups(run(cluster, DEPLOY)) == []
    assert len(cluster.sent(LOOK_UP)) == 1
    assert images(cluster) == published
    assert "lookup" not in cluster.ok("audit").out


@pytest.mark.usefixtures("_over_ssh")
def test_over_ssh_an_older_manager_is_asked_for_each_image(cluster, published):
    cluster.script(LOOK_UP, (404, {"message": "page not found"}))
    assert lookups(run(cluster, DEPLOY)) == ["nginx:latest", POSTGRES]
    assert images(cluster) == published


@pytest.mark.usefixtures("_over_ssh")
def test_over_ssh_a_private_images_digest_is_found_although_another_registry_hangs(
    cluster, registry, published
):
    registry.delays[HUB] = math.inf
    registry.logins[SERVER] = ("me", "right")
    line = f"{DEPLOY} --with-registry-auth"
    log_in(cluster, "wrong")
    assert "refuses your login" in run(cluster, line).err
    log_in(cluster, "right")
    result = run(cluster, line)
    assert f"{WARNING.format('nginx:latest')} (no answer within 5 s)" in result.err
    assert lookups(result) == []
    assert images(cluster)["shop_db"] == published["shop_db"]


@pytest.mark.usefixtures("_over_ssh")
def test_over_ssh_one_request_finds_the_volumes_of_all_images(cluster, registry, published):
    registry.push(POSTGRES, volumes=["/data"])
    cluster.ok(*DEPLOY.split(), "--as-compose")
    assert not cluster.sent("GET /swarmlet/images/volumes")
    [mount] = cluster.get("/services/shop_db")["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert mount["Target"] == "/data"
