"""Each command that loosens a guard says so."""

import pytest

from tests.commands.stacks.shop import Shop

SITE = {"hosts": "a.test", "port": 80}
OPEN_ADMIN = SITE | {"path": "/admin"}
ADMIN = OPEN_ADMIN | {"allow": "192.0.2.7"}
OPENED = "a.test/admin is no longer guarded by swarmlet.http.allow"
NO_POLICY = "service shop_web is no longer guarded by swarmlet.policy.to"
DEPLOY = "stack deploy --resolve-image=never -c compose.yml"


def write_file(shop, **settings):
    services = {
        name: {"image": own.pop("image", "app:1"), "deploy": {"x-swarmlet": own}}
        for name, own in settings.items()
    }
    shop.write({"services": services})


def run(shop, line, status=0):
    result = shop.run(line, status)
    return result.out + result.err


def guarded_shop(cluster):
    """A stack whose second version has added a service with a guarded path below an open site."""
    shop = Shop(cluster)
    write_file(shop, web={"http": SITE})
    run(shop, f"{DEPLOY} shop")
    write_file(shop, web={"http": SITE}, admin={"http": ADMIN})
    assert "guarded" not in run(shop, f"{DEPLOY} shop")
    return shop


@pytest.fixture
def shop(cluster):
    return guarded_shop(cluster)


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
def test_a_command_that_opens_a_guarded_path_warns_once(shop, line):
    assert run(shop, line).count(OPENED) == 1


def test_service_rm_warns_of_a_path_that_loses_its_protection_although_another_name_is_wrong(shop):
    assert OPENED in run(shop, "service rm shop_admin typo", 1)


@pytest.mark.parametrize("line", ["service rm shop_admin shop_web", "stack rm --yes shop"])
def test_removing_a_whole_site_does_not_warn_of_lost_access_restrictions(shop, line):
    assert "guarded" not in run(shop, line)


def test_a_guarded_path_that_a_service_outside_the_stack_would_open_gets_a_warning(shop):
    create = "service create -d --no-resolve-image --route"
    assert "/admin/x is no longer" in run(shop, f"{create} a.test/admin/x,port=1 app:1")
    run(shop, "service rm shop_web")
    run(shop, f"{create} a.test,port=1 app:1")
    assert OPENED in run(shop, "stack rm --yes shop")


@pytest.mark.parametrize(("options", "count"), [("", 0), ("--prune", 1), ("--prune --dry-run", 1)])
def test_a_protected_service_that_left_the_file_causes_a_warning_only_if_it_is_pruned(
    shop, options, count
):
    write_file(shop, web={"http": SITE})
    assert run(shop, f"{DEPLOY} {options} shop").count(OPENED) == count


@pytest.mark.parametrize(("route", "count"), [(ADMIN, 0), (OPEN_ADMIN, 1)])
def test_a_path_that_moves_to_another_service_warns_only_if_it_loses_its_access_restriction(
    shop, route, count
):
    write_file(shop, web={"http": SITE}, admin={}, panel={"http": route})
    assert run(shop, f"{DEPLOY} shop").count(OPENED) == count


@pytest.mark.parametrize(
    "line",
    [
        f"{DEPLOY} shop",
        f"{DEPLOY} --dry-run shop",
        "service rollback -d shop_web",
        "compose -p shop up -d --pull never",
    ],
)
def test_undoing_an_allow_list_and_a_network_policy_warns_once_of_each(shop, line):
    run(shop, "service update --http-allow ::1 --policy-to none shop_web")
    said = run(shop, line)
    assert said.count("a.test is no longer guarded by swarmlet.http.allow") == 1
    assert said.count(NO_POLICY) == 1


def test_an_atomic_rollback_warns_that_it_removes_a_network_policy(shop):
    write_file(shop, web={"http": SITE, "policy": {"to": "none"}}, worker={"image": "crashes:1"})
    assert NO_POLICY in run(shop, f"{DEPLOY} --atomic shop", 9)


def test_a_failed_update_warns_that_its_rollback_removes_a_network_policy(shop):
    update = "service update --no-resolve-image --update-failure-action rollback --image crashes:1"
    assert NO_POLICY in run(shop, f"{update} --policy-to none shop_web", 9)


@pytest.mark.parametrize("flag", ["--http-trusted-proxies", "--http-proxy-protocol"])
def test_a_change_of_the_trusted_proxies_names_the_routes_whose_address_checks_it_weakens(
    shop, flag
):
    assert "limits of a.test/admin\n" in run(shop, f"update {flag}=192.0.2.7,2001:db8::/32")
    assert "warning" not in run(shop, f"update {flag}=192.0.2.7")
    assert "may enter a.test/admin\n" in run(shop, f"update {flag}=")


@pytest.mark.parametrize("guard", ["--policy-from=192.0.2.7", "--http-rate-limit=3/m"])
def test_trusting_a_proxy_warns_only_if_a_route_restricts_or_limits_by_client_address(shop, guard):
    run(shop, "service rm shop_admin")
    assert "warning" not in run(shop, "update --http-trusted-proxies=192.0.2.1")
    run(shop, f"service update -d {guard} shop_web")
    assert "limits of a.test\n" in run(shop, "update --http-trusted-proxies=0.0.0.0/0")


def test_a_new_stack_with_an_open_path_below_a_protected_site_gets_no_warning(shop):
    site = {"hosts": "b.test", "port": 80}
    write_file(shop, app={"http": site | {"allow": "::1"}}, hook={"http": site | {"path": "/hook"}})
    assert "guarded" not in run(shop, f"{DEPLOY} blog")


@pytest.mark.parametrize(
    ("port", "count"),
    [("81:80", 1), ("81:22", 0), ("81:80 --publish-allow=::1", 0), ("81:80 --policy-from=::1", 0)],
)
def test_a_new_allow_list_on_a_route_warns_that_the_published_port_stays_open(shop, port, count):
    run(shop, f"service update -d --publish-add {port} shop_web")
    said = run(shop, "service update -d --http-allow ::1 shop_web")
    said += run(shop, "service update -d --env-add A=1 shop_web")
    assert said.count("port 80 of shop_web is also published") == count


def test_a_restart_says_that_a_route_keeps_its_earlier_passwords(shop):
    write_file(shop, app={"http": {"hosts": "b.test", "port": 80, "password": "secret:staff"}})
    (shop.folder / "compose.override.yml").write_text("secrets: {staff: {file: staff.txt}}")
    (shop.folder / "staff.txt").write_text("ann:one\nbob:two\n")
    run(shop, "compose -p blog up -d --pull never")
    assert "earlier" not in run(shop, "compose -p blog restart")
    (shop.folder / "staff.txt").write_text("ann:one\n")
    assert "its earlier swarmlet.http.password" in run(shop, "compose -p blog restart")


def test_a_new_access_restriction_warns_of_down_nodes_whose_proxies_cannot_apply_it(make_cluster):
    shop = guarded_shop(make_cluster(workers=1))
    assert "are down" not in run(shop, "service update -d --http-allow ::1 shop_web")
    shop.cluster.machines["n2"].power_off()
    shop.cluster.until(shop.cluster.world.view.down_nodes)
    assert "are down" not in run(shop, "service update -d --http-hsts shop_web")
    said = run(shop, "service update -d --http-maintenance true shop_web")
    assert "are down: n2;" in said


@pytest.mark.parametrize("line", ["stack rollback shop", "service rollback -d shop_app"])
def test_a_rollback_warns_that_a_removed_user_gets_in_again(shop, line):
    write_file(shop, app={"http": {"hosts": "b.test", "port": 80, "password": "secret:staff"}})
    (shop.folder / "secrets.yml").write_text("secrets: {staff: {file: staff.txt}}")
    for users in ("ann:one\nbob:two\n", "ann:one\n"):
        (shop.folder / "staff.txt").write_text(users)
        assert "passwords" not in run(shop, f"{DEPLOY} -c secrets.yml shop")
    assert run(shop, line).count("b.test takes its earlier passwords again") == 1
