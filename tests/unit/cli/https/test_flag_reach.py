"""The options --http-… reach the first route or all, and say which they miss."""

import pytest
from swarmlet import __version__

from tests.fakes.routes import route_labels
from tests.unit.cli.https.test_routes import deployed, routed, sent_labels, writes

CREATE = "create -d --no-resolve-image"
ROUTES = "--route a.test,port=1 --route b.test,port=1"


@pytest.fixture
def service(api, cli):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": __version__}]})
    others = route_labels("b.test", number=2) | route_labels("c.test", number=3, allow="::1")
    deployed(api, routed("web", "a.test", others))
    return lambda line: cli("service", *line.split())


def labels_of(api, key):
    return sorted(name for name in sent_labels(api) if name.endswith(key))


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
def test_an_option_names_the_routes_that_it_misses(service, option, missed):
    result = service(f"update -d {option} web")
    assert result.status == 0
    assert f"route: {missed}; to reach all, add --http-all-routes" in result.err


def test_create_names_the_open_route_and_not_its_other_port(service):
    first = "--http-hosts a.test --http-port 2 --http-allow ::1"
    [warning] = service(f"{CREATE} {first} --route b.test,port=1 x").err.splitlines()
    assert "b.test stays open" in warning


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("update -d --http-all-routes --http-allow ::2 web", ["2.allow", "3.allow", "allow"]),
        ("update -d --http-all-routes --http-allow= web", []),
        (f"{CREATE} --http-all-routes --http-allow ::2 {ROUTES} x", ["2.allow", "3.allow"]),
        ("update -d --route-rm a.test --route-rm c.test --http-allow ::2 web", ["2.allow"]),
    ],
)
def test_an_option_reaches_all_routes_on_request_or_the_only_one(api, service, line, names):
    assert service(line).err == ""
    assert labels_of(api, "allow") == names


def test_a_password_survives_the_replacement_of_its_route_in_the_same_command(api, service):
    service("update -d --http-password secret:staff --route-add a.test,port=9 web")
    assert labels_of(api, "password") == ["password"]


def test_an_option_without_a_first_route_is_refused(api, service):
    assert "add --http-all-routes" in service(f"{CREATE} --http-allow ::2 {ROUTES} x").err
    assert writes(api) == []
