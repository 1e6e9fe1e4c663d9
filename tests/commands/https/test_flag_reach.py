"""The options --http-… reach the first route or all, and say which they miss."""

import pytest

from tests.commands.https.routes import CREATE, create_site, stored_labels
from tests.fakes.routes import route_labels

ROUTES = "--route a.test,port=1 --route b.test,port=1"
WIDER = "warning: swarmlet.http.allow of c.test is wider: it allows ::2/128\n"
OPENED = "warning: c.test is no longer guarded by swarmlet.http.allow\n"


@pytest.fixture(autouse=True)
def _web(shop):
    shop.run("secret create staff -", stdin="ann:sesame\n")
    others = route_labels("b.test", number=2) | route_labels("c.test", number=3, allow="::1")
    create_site(shop.cluster, "a.test", others)


def labels_of(shop, key):
    return sorted(name for name in stored_labels(shop.cluster) if name.endswith(key))


@pytest.mark.parametrize(
    ("option", "missed"),
    [
        ("--http-password=secret:staff", "b.test stays open, c.test stays as it is"),
        ("--http-maintenance=true", "b.test stays open, c.test stays as it is"),
        ("--http-allow=::1", "b.test stays open"),
        ("--http-allow=", "c.test stays as it is"),
        ("--http-max-body=1M", "b.test stays as it is, c.test stays as it is"),
    ],
)
def test_an_http_option_names_the_routes_that_it_does_not_change(shop, option, missed):
    result = shop.run(f"service update -d {option} web")
    assert f"route: {missed}; to reach all, add --http-all-routes" in result.err


def test_create_warns_if_a_second_route_lacks_the_allow_list_but_not_of_its_other_port(shop):
    shop.run("service rm web")
    first = "--http-hosts a.test --http-port 2 --http-allow ::1"
    [warning] = shop.run(f"{CREATE} web {first} --route b.test,port=1 x").err.splitlines()
    assert "b.test stays open" in warning


@pytest.mark.parametrize(
    ("options", "names", "warning"),
    [
        ("--http-all-routes --http-allow ::2", ["2.allow", "3.allow", "allow"], WIDER),
        ("--http-all-routes --http-allow=", [], OPENED),
        ("--route-rm a.test --route-rm c.test --http-allow ::2", ["2.allow"], ""),
    ],
)
def test_an_http_option_applies_to_all_routes_on_request_and_to_a_single_route_always(
    shop, options, names, warning
):
    assert shop.run(f"service update -d {options} web").err == warning
    assert labels_of(shop, "allow") == names


def test_a_password_survives_the_replacement_of_its_route_in_the_same_command(shop):
    shop.run("service update -d --http-password secret:staff --route-add a.test,port=9 web")
    assert labels_of(shop, "password") == ["password"]


def test_an_http_option_without_a_main_route_is_refused_unless_it_is_for_all_routes(shop):
    shop.run("service rm web")
    create = f"{CREATE} web --http-allow ::2 {ROUTES}"
    assert "add --http-all-routes" in shop.run(f"{create} x", 8).err
    assert shop.services() == []
    assert shop.run(f"{create} --http-all-routes x").err == ""
    assert labels_of(shop, "allow") == ["2.allow", "3.allow"]
