"""Each command that loosens a guard says so: the command line against the real API and leader."""

import json
from functools import partial

import pytest
import trio
from msgspec.structs import replace
from swarmlet.model.objects import NodeState

from tests.fakes.deployers import upgrade_nodes
from tests.unit.cli.stacks.test_versions import served_cluster

SITE = {"hosts": "a.test", "port": 80}
OPEN_ADMIN = SITE | {"path": "/admin"}
ADMIN = OPEN_ADMIN | {"allow": "192.0.2.7"}
OPENED = "a.test/admin is no longer guarded by swarmlet.http.allow"
NO_POLICY = "service shop_web is no longer guarded by swarmlet.policy.to"
DEPLOY = "stack deploy --resolve-image=never -c compose.yml"


def write_file(cluster, **settings):
    services = {
        name: {"image": own.pop("image", "app:1"), "deploy": {"x-swarmlet": own}}
        for name, own in settings.items()
    }
    (cluster.folder / "compose.yml").write_text(json.dumps({"services": services}))


async def run(cluster, line, *, fails=False):
    result = await trio.to_thread.run_sync(partial(cluster.cli, *line.split()))
    assert bool(result.status) == fails, result.err
    return result.out + result.err


@pytest.fixture
async def shop(tmp_path, nursery, monkeypatch):
    """A stack whose second version has added a service with a guarded path below an open site."""
    monkeypatch.chdir(tmp_path)
    with served_cluster(tmp_path, nursery) as cluster:
        await cluster.propose(*upgrade_nodes(cluster.store))
        write_file(cluster, web={"http": SITE})
        await run(cluster, f"{DEPLOY} shop")
        write_file(cluster, web={"http": SITE}, admin={"http": ADMIN})
        assert "guarded" not in await run(cluster, f"{DEPLOY} shop")
        yield cluster


@pytest.mark.parametrize(
    "line",
    [
        "service update -d --label-rm swarmlet.http.allow shop_admin",
        "service update -d --route-rm a.test/admin shop_admin",
        "service update -d --route-add a.test/admin,port=81 shop_admin",
        "service rm shop_admin",
        "stack rollback shop",
        "stack rollback --dry-run shop",
        "compose -p shop down admin",
    ],
)
async def test_a_command_that_opens_a_guarded_path_warns_once(shop, line):
    assert (await run(shop, line)).count(OPENED) == 1


async def test_a_wrong_name_does_not_hide_the_warning_of_a_removal(shop):
    assert OPENED in await run(shop, "service rm shop_admin typo", fails=True)


@pytest.mark.parametrize("line", ["service rm shop_admin shop_web", "stack rm --yes shop"])
async def test_removing_the_whole_site_opens_nothing(shop, line):
    assert "guarded" not in await run(shop, line)


async def test_routes_of_services_outside_the_stack_count(shop):
    create = "service create -d --no-resolve-image --route"
    assert "/admin/x is no longer" in await run(shop, f"{create} a.test/admin/x,port=1 app:1")
    await run(shop, "service rm shop_web")
    await run(shop, f"{create} a.test,port=1 app:1")
    assert OPENED in await run(shop, "stack rm --yes shop")


@pytest.mark.parametrize(("options", "count"), [("", 0), ("--prune", 1), ("--prune --dry-run", 1)])
async def test_a_service_that_left_the_file_opens_its_path_only_if_pruned(shop, options, count):
    write_file(shop, web={"http": SITE})
    assert (await run(shop, f"{DEPLOY} {options} shop")).count(OPENED) == count


@pytest.mark.parametrize(("route", "count"), [(ADMIN, 0), (OPEN_ADMIN, 1)])
async def test_a_path_that_moves_to_another_service_warns_only_without_its_guard(
    shop, route, count
):
    write_file(shop, web={"http": SITE}, admin={}, panel={"http": route})
    assert (await run(shop, f"{DEPLOY} shop")).count(OPENED) == count


@pytest.mark.parametrize(
    "line",
    [
        f"{DEPLOY} shop",
        f"{DEPLOY} --dry-run shop",
        "service rollback -d shop_web",
        "compose -p shop up -d --pull never",
    ],
)
async def test_undoing_a_guard_and_a_policy_that_flags_have_set_warns_once_of_each(shop, line):
    await run(shop, "service update --http-allow ::1 --policy-to none shop_web")
    said = await run(shop, line)
    assert said.count("a.test is no longer guarded by swarmlet.http.allow") == 1
    assert said.count(NO_POLICY) == 1


async def test_an_atomic_rollback_names_the_policy_that_it_takes_back(shop):
    write_file(shop, web={"http": SITE, "policy": {"to": "none"}}, worker={"image": "bad"})
    assert NO_POLICY in await run(shop, f"{DEPLOY} --atomic shop", fails=True)


async def test_a_failed_update_names_the_policy_that_its_rollback_takes_back(shop):
    update = "service update --no-resolve-image --update-failure-action rollback --image bad"
    assert NO_POLICY in await run(shop, f"{update} --policy-to none shop_web", fails=True)


@pytest.mark.parametrize("flag", ["--http-trusted-proxies", "--http-proxy-protocol"])
async def test_a_change_of_the_proxies_in_front_names_the_routes_that_it_opens(shop, flag):
    assert "limits of a.test/admin\n" in await run(shop, f"update {flag}=192.0.2.7,2001:db8::/32")
    assert "warning" not in await run(shop, f"update {flag}=192.0.2.7")
    assert "may enter a.test/admin\n" in await run(shop, f"update {flag}=")


@pytest.mark.parametrize("guard", ["--policy-from=192.0.2.7", "--http-rate-limit=3/m"])
async def test_trusting_a_proxy_warns_only_if_a_route_goes_by_addresses(shop, guard):
    await run(shop, "service rm shop_admin")
    assert "warning" not in await run(shop, "update --http-trusted-proxies=192.0.2.1")
    await run(shop, f"service update -d {guard} shop_web")
    assert "limits of a.test\n" in await run(shop, "update --http-trusted-proxies=0.0.0.0/0")


async def test_the_first_deployment_of_an_open_path_below_a_guarded_site_loosens_nothing(shop):
    site = {"hosts": "b.test", "port": 80}
    write_file(shop, app={"http": site | {"allow": "::1"}}, hook={"http": site | {"path": "/hook"}})
    assert "guarded" not in await run(shop, f"{DEPLOY} blog")


@pytest.mark.parametrize(
    ("port", "count"),
    [("81:80", 1), ("81:22", 0), ("81:80 --publish-allow=::1", 0), ("81:80 --policy-from=::1", 0)],
)
async def test_a_new_guard_names_the_published_port_that_stays_open(shop, port, count):
    await run(shop, f"service update -d --publish-add {port} shop_web")
    said = await run(shop, "service update -d --http-allow ::1 shop_web")
    said += await run(shop, "service update -d --env-add A=1 shop_web")
    assert said.count("port 80 of shop_web is also published") == count


async def test_a_restart_says_that_a_route_keeps_its_earlier_passwords(shop):
    write_file(shop, app={"http": {"hosts": "b.test", "port": 80, "password": "secret:staff"}})
    (shop.folder / "compose.override.yml").write_text("secrets: {staff: {file: staff.txt}}")
    (shop.folder / "staff.txt").write_text("ann:one\nbob:two\n")
    await run(shop, "compose -p blog up -d --pull never")
    assert "earlier" not in await run(shop, "compose -p blog restart")
    (shop.folder / "staff.txt").write_text("ann:one\n")
    assert "its earlier swarmlet.http.password" in await run(shop, "compose -p blog restart")


async def test_a_new_guard_names_the_nodes_that_cannot_learn_of_it(shop):
    assert "are down" not in await run(shop, "service update -d --http-allow ::1 shop_web")
    *_, node = shop.store.nodes()
    shop.store.put_node(replace(node, status=replace(node.status, state=NodeState.DOWN)))
    assert "are down" not in await run(shop, "service update -d --http-hsts shop_web")
    said = await run(shop, "service update -d --http-maintenance true shop_web")
    assert f"are down: {node.display_name};" in said


@pytest.mark.parametrize("line", ["stack rollback shop", "service rollback -d shop_app"])
async def test_a_rollback_warns_that_a_removed_user_gets_in_again(shop, line):
    write_file(shop, app={"http": {"hosts": "b.test", "port": 80, "password": "secret:staff"}})
    (shop.folder / "secrets.yml").write_text("secrets: {staff: {file: staff.txt}}")
    for users in ("ann:one\nbob:two\n", "ann:one\n"):
        (shop.folder / "staff.txt").write_text(users)
        assert "passwords" not in await run(shop, f"{DEPLOY} -c secrets.yml shop")
    assert (await run(shop, line)).count("b.test takes its earlier passwords again") == 1
