"""The labels of HTTP routes: names and paths as people type them, and what is refused."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.model.https.names import parse_host, parse_path
from swarmlet.model.https.routes import HOSTS, MAX_SERVICE_ROUTES, TLS, declared_routes
from swarmlet.model.https.settings import NODES, TRUSTED_PROXIES, runs_proxy
from swarmlet.model.notices import texts_of
from swarmlet.model.specs import PortConfig
from swarmlet.model.validate.specs import service_problems, service_warnings

from tests.fakes.routes import route_labels
from tests.fakes.world import a_job, a_node, a_service

SHOP = "shop.example.com"


@pytest.mark.parametrize(
    ("text", "host"),
    [
        (" Shop.Example.COM. ", SHOP),
        ("HTTPS://shop.example.com/", SHOP),
        ("shop.example.com:443", SHOP),
        ("http://shop.example.com.:80/", SHOP),
        ("*.Example.com", "*.example.com"),
        ("BÜCHER.example", "xn--bcher-kva.example"),
        ("bu\u0308cher.example", "xn--bcher-kva.example"),
        ("straße.de", "xn--strae-oqa.de"),
        ("例え\u3002テスト", "xn--r8jz45g.xn--zckzah"),
        ("nas", "nas"),
        ("1.example.com", "1.example.com"),
    ],
)
def test_host_name_gets_the_form_that_browsers_send(text, host):
    assert parse_host(text) == host == parse_host(host)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *((text, "is an IP address") for text in ("192.0.2.1", "[2001:db8::1]:443", "::1")),
        ("shop.example.com:8080", "has a port"),
        ("shop.example.com/api", "has a path"),
        *((text, "whole first part") for text in ("*", "a.*.com", "shop*.example.com")),
        *((text, "is not a host name") for text in ("", ".", "a..b", "-a.b", "ftp://a.b", "8080")),
        *((text, "is not a host name") for text in ("a\nb.c", "u@a.b", "a{b.c", "ü b.c", "\ud800")),
        ("a" * 64 + ".com", "more than 63"),
        ("a." * 130 + "com", "longer than 253"),
        ("a" * 1_000_000, "longer than 253"),
    ],
    ids=lambda value: ascii(value[:20]),
)
def test_invalid_host_name_is_refused_with_its_reason(text, reason):
    with pytest.raises(ValueError, match=reason):
        parse_host(text)


def test_hosts_are_split_at_commas_and_between_full_names():
    assert HOSTS.parse("a.test, B.test b.test,,nas") == ("a.test", "b.test", "nas")
    with pytest.raises(ValueError, match=r'"my shop\.test" is not a host name'):
        HOSTS.parse("my shop.test")


@pytest.mark.parametrize(
    ("text", "path"),
    [
        *((text, "/api") for text in ("/api", " /api/ ", "/api/*", "/api/**", "/%61pi")),
        *((text, "") for text in ("/", "/*")),
        ("/Bücher/a b", "/B%C3%BCcher/a%20b"),
        ("/b%c3%bc/a%2fb", "/b%C3%BC/a%2Fb"),
        ('/@me/"{x}', "/@me/%22%7Bx%7D"),
    ],
)
def test_path_gets_the_form_that_clients_send(text, path):
    assert parse_path(text) == path


@pytest.mark.parametrize(
    "text",
    [
        *("", "api", "/a*", "/*/b", "/a?b", "/a#b", "/a//b", "/a/../b", "/%2e", "/a\nb", "/100%"),
        *("/a,/b", "/" + "a" * 200, "/" + "ü" * 40, "/.well-known/acme-challenge"),
    ],
)
def test_invalid_path_is_refused(text):
    with pytest.raises(ValueError, match=r'^"'):
        parse_path(text)


@pytest.mark.parametrize(
    ("text", "mode"), [("false", "off"), ("Auto", "auto"), ("Secret: Shop.pem", "secret:Shop.pem")]
)
def test_tls_accepts_the_spellings_of_yaml(text, mode):
    assert TLS.parse(text) == mode


def problems_of(service):
    return [str(problem) for problem in service_problems(service.spec)]


def test_numbered_labels_declare_further_routes():
    labels = route_labels("b.test", number=2, path="/api", strip_path="true") | route_labels(SHOP)
    spec = a_service(labels=labels).spec
    routes = [(route.hosts, route.path, route.strip_path) for route in declared_routes(spec)]
    assert routes == [((SHOP,), "", False), (("b.test",), "/api", True)]
    assert (service_problems(spec), texts_of(service_warnings(spec))) == ([], [])


@pytest.mark.parametrize(("targets", "port"), [((81,), 81), ((81, 81), 81), ((81, 82), 0), ((), 0)])
def test_route_port_defaults_to_the_target_port_only_if_there_is_exactly_one(targets, port):
    ports = tuple(PortConfig(target_port=target) for target in targets)
    service = a_service(labels={HOSTS.name: SHOP}, ports=ports)
    assert declared_routes(service.spec)[0].port == port
    assert bool(problems_of(service)) == (not port)


MANY_ROUTES = {
    name: text
    for number in range(MAX_SERVICE_ROUTES + 1)
    for name, text in route_labels(f"n{number}.test", number=number).items()
}
MANY_NAMES = ",".join(f"n{number}.test" for number in range(60))


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({"swarmlet.http.port": "80"}, "http.port: the route has no host name"),
        (route_labels(SHOP, number=3, port="0"), "http.3.port: the port on which"),
        (route_labels("a_b.example.com"), "no certificate can be ordered"),
        (route_labels("*.a.test", redirect_from="a.test"), "cannot redirect to *.a.test"),
        (route_labels(SHOP, redirect_from=SHOP), f"has {SHOP} twice"),
        (route_labels(SHOP) | route_labels(SHOP, number=2, path="/"), "2.hosts: the service has"),
        (route_labels(SHOP) | route_labels(SHOP, number=2, path="/a", tls="off"), "need the same"),
        (route_labels(SHOP, canary_header="X: a\r\nb"), "a header's name and value"),
        (MANY_ROUTES, "at most 20 routes"),
        (route_labels(MANY_NAMES) | route_labels(MANY_NAMES, number=2, path="/a"), "100 names"),
    ],
)
def test_invalid_route_has_one_problem(labels, message):
    (problem,) = problems_of(a_service(labels=labels))
    assert message in problem


@pytest.mark.parametrize(
    ("service", "message"),
    [
        (a_service(endpoint="dnsrr"), "not dnsrr"),
        (a_service(networks=("host",)), "network host"),
        (a_service(ports=(PortConfig(target_port=1, published_port=443),)), "also publishes"),
        (a_job(), "a job cannot"),
    ],
)
def test_service_that_no_proxy_can_reach_gets_no_route(service, message):
    service = replace(service, spec=replace(service.spec, labels=route_labels(SHOP)))
    (problem,) = problems_of(service)
    assert message in problem


@pytest.mark.parametrize(
    ("labels", "warning"),
    [
        ({"swarmlet.publish.allow": "192.0.2.0/24"}, "does not limit the service's HTTP routes"),
        ({"swarmlet.http.strip-path": "true"}, "the route has no path"),
        ({"swarmlet.http.protocol": "grpc", "swarmlet.http.max-body": "1M"}, "refuses all gRPC"),
        ({"swarmlet.http.2.prot": "1"}, "swarmlet has no such label"),
    ],
)
def test_setting_that_has_no_effect_on_a_route_gets_a_warning(labels, warning):
    (line,) = texts_of(service_warnings(a_service(labels=route_labels(SHOP) | labels).spec))
    assert warning in line


def test_route_counts_as_clients_of_a_service_that_sleeps():
    labels = route_labels(SHOP) | {"swarmlet.scale.min": "0", "swarmlet.scale.max": "1"}
    assert problems_of(a_service(labels=labels)) == []


@pytest.mark.parametrize(
    ("labels", "runs"),
    [
        ({}, True),
        ({NODES.name: "all"}, True),
        ({NODES.name: "node.labels.edge==true"}, True),
        ({NODES.name: "node.labels.edge==true, node.role==manager"}, False),
        ({NODES.name: "stored by an older version"}, True),
    ],
)
def test_constraints_select_the_nodes_of_the_proxy(labels, runs):
    assert runs_proxy(labels, a_node("n1", labels={"edge": "true"})) is runs


def test_trusted_proxies_are_ranges():
    assert TRUSTED_PROXIES.parse("192.0.2.7, 2001:DB8::/32") == ("192.0.2.7/32", "2001:db8::/32")
    with pytest.raises(ValueError, match=re.escape('"cdn.test" is not an address')):
        TRUSTED_PROXIES.parse("cdn.test")
