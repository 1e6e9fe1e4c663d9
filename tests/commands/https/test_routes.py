"""The options of routes, their checks in ``stack deploy``, and what commands print about them."""

import pytest
from swarmlet.model.file_archives import ArchiveEntry, EntryKind, pack_archive

from tests.commands.https.routes import CREATE, create_site, stored_labels
from tests.fakes.routes import route_labels
from tests.unit.features.https.proxy.rig import pem_for

# --- options ------------------------------------------------------------------------------------


def test_options_without_a_host_name_belong_to_the_only_route(shop):
    shop.run(f"{CREATE} web --http-tls off --route a.test,port=1 x")
    assert stored_labels(shop.cluster) == {"hosts": "a.test", "port": "1", "tls": "off"}


def test_each_route_option_of_create_adds_a_route(shop):
    first = "--http-hosts a.test --http-hosts b.test --http-port 1"
    shop.run(f"{CREATE} web {first} --route https://c.test/Api,host=d.test,port=2,strip-path x")
    assert stored_labels(shop.cluster) == {
        "hosts": "a.test,b.test",
        "port": "1",
        "2.hosts": "https://c.test,d.test",
        "2.path": "/Api",
        "2.port": "2",
        "2.strip-path": "true",
    }


SECOND = {"2.hosts": "c.test", "2.port": "8080", "2.path": "/api"}
NEW_PORT = (
    "warning: requests go to port 9 at once, and fail or wait until a task listens there; "
    "to lose none, first deploy a version that listens on 8080 and on 9\n"
)


@pytest.mark.parametrize(
    ("options", "labels", "warning"),
    [
        (("--route-rm", "A.test"), {"hosts": "b.test", "port": "8080", **SECOND}, ""),
        (("--route-rm", "https://c.test/api/"), {"hosts": "a.test,b.test", "port": "8080"}, ""),
        (("--http-hosts", ""), SECOND, ""),
        (
            ("--route-add", "c.test/api,port=9"),
            {"hosts": "a.test,b.test", "port": "8080", **SECOND, "2.port": "9"},
            NEW_PORT,
        ),
    ],
)
def test_update_removes_and_replaces_routes_by_name(cluster, options, labels, warning):
    create_site(cluster, "a.test,b.test", route_labels("c.test", number=2, path="/api"))
    assert cluster.ok("service", "update", "-d", *options, "web").err == warning
    assert stored_labels(cluster) == labels


def test_removal_of_an_unknown_route_gets_a_warning(shop):
    create_site(shop.cluster, "a.test")
    result = shop.run("service update -d --route-rm a.test/api web")
    assert "--route-rm a.test/api has no effect" in result.err


def test_invalid_route_option_creates_nothing(shop):
    for text in ("port=80", "a.test,prot=1", "a.test/a,path=/b", "a.test:8080"):
        assert shop.run(f"service create --route {text} x", 2).err.startswith("error: --route: ")
    assert shop.services() == []


# --- stack deploy -------------------------------------------------------------------------------


def stack_file(**routes):
    services = {
        name: {"image": "app:1", "deploy": {"x-swarmlet": {"http": {"hosts": host, "port": 8080}}}}
        for name, host in routes.items()
    }
    return {"services": services}


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ("blog --route a.test,port=80", "the route a.test of shop_web is taken by blog"),
        (
            "shop_old --route a.test,port=80 --label com.docker.stack.namespace=shop",
            "taken by shop_old, which --prune would remove",
        ),
        ("traefik -p 80:80", "port 80, which the routes of shop_web need, is published by"),
    ],
)
def test_deployment_with_a_taken_name_or_port_changes_nothing(shop, other, message):
    shop.run(f"{CREATE} {other} app:1")
    with shop.unchanged():
        assert message in shop.deploy(stack_file(api="b.test", web="a.test"), status=8).err


def test_a_service_that_takes_over_a_host_name_is_updated_before_the_one_that_loses_it(shop):
    shop.deploy(stack_file(web="a.test"))
    said = shop.deploy(stack_file(web="b.test", api="a.test")).err
    assert said.index("shop_api  created") < said.index("shop_web  updated")
    assert "shop_api has the route https://a.test" in said
    assert "shop_web has the route https://b.test" in said


def test_a_pruned_service_frees_port_80_before_the_first_route_is_created(shop):
    shop.deploy("services: {traefik: {image: 'app:1', ports: ['80:80']}}")
    assert "has the route https://a.test" in shop.deploy(stack_file(web="a.test"), "--prune").err
    assert shop.services() == ["web"]


def test_certificate_gets_a_new_version_and_the_previous_one_stays_even_without_a_history(shop):
    stack = stack_file(web="a.test")
    stack["services"]["web"]["deploy"]["x-swarmlet"]["http"]["tls"] = "secret:pem"
    for _ in range(3):
        shop.cluster.delete("/swarmlet/stacks/shop/deployments")
        shop.deploy(stack | {"secrets": {"pem": {"content": pem_for("a.test").decode()}}})
    specs = (shop.service("web")[key] for key in ("PreviousSpec", "Spec"))
    assert sorted(spec["Labels"]["swarmlet.http.tls"] for spec in specs) == [
        f"secret:{name}" for name in shop.names("secrets")
    ]


def test_unusable_passwords_are_refused_before_anything_is_deployed(shop):
    stack = stack_file(web="a.test") | {"secrets": {"users": {"content": "sesame"}}}
    stack["services"]["web"]["deploy"]["x-swarmlet"]["http"]["password"] = "secret:users"
    with shop.unchanged():
        assert "its line 1 is not USER:PASSWORD" in shop.deploy(stack, status=8).err


# --- older managers -----------------------------------------------------------------------------


def test_routes_are_refused_before_a_deployment_to_older_managers(shop):
    shop.cluster.script("GET /swarmlet/stacks/shop/deployments", (501, {"message": "older"}))
    shop.refuse_plans()
    with shop.unchanged():
        result = shop.deploy(stack_file(web="a.test"), status=8)
    assert "upgrade swarmlet on all managers" in result.err


def test_daemon_without_routes_is_reported_as_an_older_release(cluster):
    refusal = (404, {"message": "page not found", "code": "not-found"})
    for noun in ("route", "certificate"):
        cluster.script(f"GET /swarmlet/{noun}s", refusal)
        assert "this swarmletd is an older release" in cluster.run(noun, "ls").err


@pytest.mark.parametrize(
    ("option", "too_old", "first", "reason"),
    [
        (
            "--route=a.test,port=80,allow=::1,allow=192.0.2.0/24",
            "0.3.0",
            "0.4.0",
            "would ignore swarmlet.http.allow",
        ),
        (
            "--label=swarmlet.depends-on=db:service_started",
            "0.5.0",
            "0.6.0",
            "would ignore swarmlet.depends-on",
        ),
        ("--runtime=runsc", "0.3.0", "0.4.0", "would ignore swarmlet.runtime"),
        (
            "--secret=source=site,target=/site,unpack=true",
            "0.4.0",
            "0.5.0",
            "would not unpack /site",
        ),
    ],
)
def test_a_setting_is_not_sent_to_a_manager_that_would_ignore_it(
    shop, option, too_old, first, reason
):
    shop.run(
        "secret create site -", stdin=pack_archive([ArchiveEntry((), EntryKind.FOLDER, 0o755)])
    )
    shop.claim_version(too_old)
    assert reason in shop.run(f"{CREATE} web {option} x", 1).err
    assert shop.services() == []
    shop.claim_version(first)
    shop.run(f"{CREATE} web {option} x")
