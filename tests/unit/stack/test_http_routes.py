"""Routes in stack files: one or a list, their secrets, and errors at their lines."""

import json

import pytest
from swarmlet.model.https.options import RESPONSE_HEADERS
from swarmlet.stack.problems import StackError

from tests.unit.stack.stacks import stack_of


def service(name, http, *lines):
    body = ("image: x", *lines, "deploy:", "  x-swarmlet:", f"    http: {http}")
    return f"  {name}:\n" + "".join(f"    {line}\n" for line in body)


def http_labels(stack):
    labels = stack.services[0]["Labels"].items()
    return {name.removeprefix("swarmlet.http."): text for name, text in labels if "http" in name}


def errors_of(*services):
    with pytest.raises(StackError) as caught:
        stack_of("services:\n" + "".join(services))
    return [problem.line for problem in caught.value.problems]


def test_one_route_becomes_labels_without_a_number():
    stack = stack_of("services:\n" + service("web", "{hosts: [shop.example.com], port: 8080}"))
    assert (http_labels(stack), stack.warnings) == (
        {"hosts": "shop.example.com", "port": "8080"},
        [],
    )


def test_list_of_routes_becomes_numbered_labels():
    routes = "[{hosts: [a.test, b.test], port: 1}, {hosts: c.test, port: 2, canary-header: a=b}]"
    assert http_labels(stack_of("services:\n" + service("web", routes))) == {
        "hosts": "a.test,b.test",
        "port": "1",
        "2.hosts": "c.test",
        "2.port": "2",
        "canary-header": "a=b",
    }


@pytest.mark.parametrize(
    ("declaration", "name", "is_external"),
    [
        ("secrets: {pem: {content: x}}", "shop_pem", False),
        ("secrets: {pem: {external: true, name: wild}}", "wild", True),
        ("", "pem", True),
    ],
)
def test_certificate_is_a_secret_of_the_stack_or_of_the_cluster(declaration, name, is_external):
    route = service("web", "{hosts: a.test, port: 1, tls: 'secret:pem'}")
    stack = stack_of(f"services:\n{route}{declaration}")
    assert http_labels(stack)["tls"] == f"secret:{name}"
    assert [(file.name, file.origin is None) for file in stack.files] == [(name, is_external)]


@pytest.mark.parametrize(
    ("http", "start"),
    [
        ("\n          hosts:\n          - a.test\n          - a b", "9:13: …http.hosts[1]: "),
        ("\n        - {hosts: a.test, port: 1}\n        - {hosts: b.test}", "8:19: …http[1].hosts"),
        ("[{hosts: a.test, port: x}]", "6:38: …http[0].port: the port on which"),
        ("[{host: a.test}]", "6:23: …http[0].host: swarmlet has no such setting; did you mean"),
        ("{gzip: true}", "6:22: …http.gzip: swarmlet has no such setting; there are http.allow"),
        ("a.test", "6:15: …http: a route is wanted"),
        ("{hosts: a.test, port: 1, tls: {secret: a}}", "6:54: …http.tls.secret: http.tls takes a"),
        ("[a.test]", "6:16: …http[0]: a route is wanted"),
    ],
)
def test_error_is_reported_once_at_its_place(http, start):
    (line,) = errors_of(service("web", http))
    assert line.startswith("x.yml:" + start.replace("…", "services.web.deploy.x-swarmlet."))


WEB = service("web", "{hosts: a.test, port: 1}")
PROXY = "  proxy: {image: x, ports: ['443:443']}\n"


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ((WEB, service("api", "{hosts: A.test., port: 1}")), "web has the route a.test already"),
        ((WEB, service("api", "{hosts: a.test, path: /a, port: 1, tls: off}")), "need the same"),
        ((WEB, PROXY), "proxy.ports: the nodes need port 443 for the route of the service web"),
        ((PROXY, WEB), "http.hosts: the service proxy publishes port 443"),
    ],
)
def test_conflict_between_services_of_a_file_is_reported_at_the_later_one(services, message):
    (line,) = errors_of(*services)
    assert message in line


def test_route_password_and_login_resolve_to_the_stacks_secret_and_service():
    routes = (
        "[{hosts: a.test, port: 1, password: 'secret:users', login: 'http://sso:9091/verify'},"
        " {hosts: b.test, port: 1, login: infra_sso/verify}]"
    )
    rest = "  sso: {image: x}\nsecrets: {users: {external: true, name: staff}}\n"
    stack = stack_of("services:\n" + service("web", routes) + rest)
    labels = http_labels(stack)
    own = stack.services[1]["Name"]
    assert (labels["password"], labels["login"]) == ("secret:staff", f"{own}:9091/verify")
    assert labels["2.login"] == "infra_sso/verify"


@pytest.mark.parametrize("key", ["allow", "password", "login"])
def test_an_empty_allow_password_or_login_is_an_error(key):
    (line,) = errors_of(service("web", f"{{hosts: a.test, port: 1, {key}: ''}}"))
    assert "an empty value would allow everything" in line


@pytest.mark.parametrize(
    "headers",
    [
        "{Cache-Control: 'public, max-age=1', Server: }",
        "['Cache-Control: public, max-age=1', -Server]",
    ],
)
def test_headers_are_a_mapping_or_a_list_and_keep_their_commas(headers):
    route = f"{{hosts: a.test, port: 1, response-headers: {headers}}}"
    labels = stack_of("services:\n" + service("web", route)).services[0]["Labels"]
    assert RESPONSE_HEADERS.read(labels) == {"cache-control": "public, max-age=1", "server": ""}


@pytest.mark.parametrize(
    "headers", ['{A: "b\\r\\nC: d"}', "{Content-Length: 0}", "{'a b': c}", "A"]
)
def test_a_malformed_or_reserved_header_is_an_error(headers):
    assert errors_of(service("web", f"{{hosts: a.test, port: 1, request-headers: {headers}}}"))


@pytest.mark.parametrize(
    "value",
    ["noindex, max-snippet: 20", "a,B: c", "a,-B", '"维护中" 100% $1 \\', '{"a": 1}', "off"],
)
def test_a_header_in_a_mapping_or_a_list_keeps_any_value(value):
    for headers in ({"A": value}, {"A": value + "\n"}, [f"A: {value}"]):
        route = json.dumps({"hosts": "a.test", "port": 1, "response-headers": headers})
        stack = stack_of("services:\n" + service("web", route.replace("$", "$$")))
        assert RESPONSE_HEADERS.parse(http_labels(stack)["response-headers"]) == {"a": value}


def test_mappings_of_headers_and_redirects_become_comma_separated_labels():
    route = "{hosts: a.test, port: 1, request-headers: {A: 'b, c', D: }, redirect-paths: %s}"
    labels = http_labels(stack_of("services:\n" + service("web", route % "{/.a: /b, /c: /d}")))
    assert (labels["request-headers"], labels["redirect-paths"]) == ("A: b, c,-D", "/.a=/b,/c=/d")
