"""Which changes of services let pass what a guard has refused."""

import pytest
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.service_guards import loosened_guards
from swarmlet.model.specs import EndpointSpec, PortConfig, ServiceSpec

from tests.fakes.routes import route_labels

STAFF = " password=secret:staff"


def routed(*routes, name="web"):
    """A service with routes such as ``a.test/admin allow=::1``."""
    labels = {}
    for number, text in enumerate(routes, start=2):
        place, *words = text.split()
        hosts, _, path = place.partition("/")
        options = dict(word.split("=") for word in words)
        labels |= route_labels(hosts, number=number, path=f"/{path}", **options)
    return ServiceSpec(name=name, labels=labels)


def loosened(before, after, cluster=()):
    found = loosened_guards(before, after, cluster)
    return "; ".join(f"{each.subject} {each.guard.rpartition('.')[2]}" for each in found)


@pytest.mark.parametrize(
    ("old", "new", "guard"),
    [
        (STAFF, "", "password"),
        (STAFF, "password=secret:other", ""),
        (STAFF, "login=sso/", "password"),
        ("login=sso/", "", "login"),
        ("maintenance=true", "maintenance=false", "maintenance"),
        ("allow=192.0.2.0/25", "allow=192.0.2.0/24", "allow"),
        ("allow=0.0.0.0/0", "allow=::1", "allow"),
        ("allow=192.0.2.0/24", "allow=192.0.2.7", ""),
        ("allow=192.0.2.0/25,192.0.2.128/25", "allow=192.0.2.0/24", ""),
        ("rate_limit=30/m", "rate_limit=1/s", "rate-limit"),
        ("rate_limit=1/s", "rate_limit=30/m", ""),
        ("rate_limit=1/s", "", "rate-limit"),
        ("max_body=1M", "max_body=1G", "max-body"),
        ("compress=true", "max_body=1G allow=::1", ""),
    ],
)
def test_a_route_option_counts_as_loosened_only_if_it_admits_more_requests(old, new, guard):
    found = loosened([routed(f"a.test {old}")], [routed(f"a.test {new}")])
    assert found == (f"a.test {guard}" if guard else "")


@pytest.mark.parametrize(
    ("old", "new", "opened"),
    [
        (["a.test", "a.test/admin!"], ["a.test"], "a.test/admin"),
        (["a.test", "a.test/admin!"], ["a.test/admin!", "a.test"], ""),
        (["a.test", "a.test/admin!"], ["a.test!"], ""),
        (["a.test", "a.test/admin!"], ["a.test,b.test", "a.test/admin!"], "b.test/admin"),
        (["a.test", "a.test/admin!"], ["a.test,b.test", "a.test,b.test/admin!"], ""),
        (["a.test/admin!"], ["a.test/admin!", "a.test", "a.test/administer"], ""),
        (["a.test!"], [], ""),
        (["a.test!", "b.test port=9"], ["b.test port=9"], ""),
        (["a.test!"], ["a.test!", "a.test/api"], "a.test/api"),
        (["a.test!"], ["a.test!", "b.test/api"], "b.test/api"),
        (["a.test!"], ["a.test!", "b.test port=9"], ""),
        (["a.test!"], ["b.test port=9"], "b.test"),
        (["a.test!", "b.test"], ["a.test! port=9", "b.test port=9"], ""),
        (["a.test!", "b.test port=9"], ["a.test!", "b.test"], "b.test"),
        (["a.test!", "b.test"], ["b.test redirect_from=a.test"], ""),
        (["a.test/x!"], ["a.test/x!", "a.test/v1 strip_path=true"], "a.test/v1/x"),
        (["*.a.test", "x.a.test!"], ["*.a.test"], "x.a.test"),
        (["*.a.test/admin!"], ["*.a.test/admin!", "x.a.test port=9"], "x.a.test/admin"),
    ],
)
def test_any_new_way_to_a_page_behind_a_password_is_found(old, new, opened):
    """A route with ``!`` has a password."""
    before, after = (routed(*(text.replace("!", STAFF) for text in side)) for side in (old, new))
    assert loosened([before], [after]) == (f"{opened} password" if opened else "")


def with_policy(text, name="db"):
    labels = dict(f"swarmlet.policy.{word}".split("=") for word in text.split())
    return ServiceSpec(name=name, labels=labels | {STACK_LABEL: "shop"})


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        ("from=api", "", "from"),
        ("from=api", "from=api,web", "from"),
        ("from=api:80", "from=api", "from"),
        ("from=api:80", "from=api:80-81", "from"),
        ("from=api:53", "from=api:53/udp", "from"),
        ("from=api", "from=shop_api:80", ""),
        ("from=services", "from=api", ""),
        ("from=api", "from=api mode=count", "from"),
        ("from=api mode=count", "", ""),
        ("to=internet", "to=outside", "to"),
        ("to=outside", "to=internet,10.0.0.0/8", ""),
        ("to=none", "to=nodes", "to"),
        ("host=closed mode=count", "host=open", "host"),
        ("", "from=outside", ""),
    ],
)
def test_a_policy_is_loosened_only_if_more_connections_pass(old, new, key):
    assert loosened([with_policy(old)], [with_policy(new)]) == (f"service db {key}" if key else "")


def test_a_sidecar_that_leaves_its_main_service_loses_the_policy():
    sidecar = ServiceSpec(name="app", labels={"swarmlet.sidecar.of": "vpn"})
    main = with_policy("to=none", "vpn")
    assert loosened([sidecar], [ServiceSpec(name="app")], [main]) == "service app to"
    assert loosened([with_policy("to=none", "app")], [sidecar], [main]) == ""


def publishing(number, labels):
    ports = (PortConfig(published_port=number, target_port=8080),)
    return ServiceSpec(name="web", labels=labels, endpoint_spec=EndpointSpec(ports=ports))


def test_the_allowed_clients_of_a_port_are_compared_also_under_a_new_number():
    label = "swarmlet.publish.allow"
    old = publishing(81, {label: "81=192.0.2.0/25"})
    assert loosened([old], [publishing(82, {})]) == "port 82 of web allow"
    assert loosened([old], [publishing(81, {label: "192.0.2.0/24"})]) == "port 81 of web allow"
    assert loosened([old], [publishing(82, {label: "192.0.2.7"})]) == ""


def test_publishing_the_port_of_a_guarded_route_is_reported_once():
    old = routed("a.test" + STAFF)
    new = publishing(81, old.labels)
    assert loosened([old], [new]) == "port 8080 of web password"
    assert loosened([new], [new]) == ""


def test_a_port_at_loopback_that_becomes_public_is_reported():
    private = publishing(81, {"swarmlet.publish.address": "127.0.0.1"})
    public = publishing(81, {"swarmlet.publish.address": "0.0.0.0"})
    assert loosened([private], [publishing(81, {})]) == "port 81 of web address"
    assert loosened([private], [public]) == "port 81 of web address"
    assert loosened([public], [private]) == loosened([private], [private]) == ""
