"""The options of routes, their checks in ``stack deploy``, and what commands print about them."""

import json

import msgspec
import pytest
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.route import route_findings
from swarmlet.model.https.reports import (
    CertificateReport,
    NameReport,
    NameState,
    NodeProxyReport,
    ProxyState,
    RouteReport,
    RoutesReport,
)

from tests.fakes import swarm
from tests.fakes.routes import route_labels
from tests.unit.cli.stacks.test_secrets import Cluster
from tests.unit.features.https.proxy.rig import pem_for

DEPLOY = ("stack", "deploy", "--resolve-image", "never", "-c", "-", "shop")


def deployed(api, *services):
    """Serve these services; those whose name begins with shop_ are the stack's."""
    own = [service for service in services if service["Spec"]["Name"].startswith("shop_")]
    api.on("GET /services", lambda request: own if request.filters else list(services))
    api.on("POST /services/create", (201, {"ID": "new"}))
    for service in services:
        api.on(f"GET /services/{service['Spec']['Name']}", service)
        api.on(f"GET /services/{service['ID']}", service)
        api.on(f"POST /services/{service['ID']}/update", {"Warnings": None})
        api.on(f"DELETE /services/{service['ID']}", None)


def routed(name, host, labels=()):
    service = swarm.service(name, Labels=route_labels(host) | dict(labels))
    route = {"Hosts": [host], "RedirectFrom": [], "Path": "", "Port": 8080, "TLS": "auto"}
    return service | {"Endpoint": {"Routes": [route | {"URLs": [f"https://{host}"]}]}}


def writes(api):
    changes = (r for r in api.requests if r.method != "GET" and r.path.startswith("/services"))
    return [request.body["Name"] if request.body else request.method for request in changes]


def sent_labels(api):
    (request,) = (request for request in api.requests if request.method == "POST")
    return {name.removeprefix("swarmlet.http."): v for name, v in request.body["Labels"].items()}


# --- options ------------------------------------------------------------------------------------


def test_options_without_a_host_name_belong_to_the_only_route(api, cli):
    deployed(api)
    create = ("service", "create", "-d", "--no-resolve-image", "--http-tls", "off")
    assert cli(*create, "--route", "a.test,port=1", "x").status == 0
    assert sent_labels(api) == {"hosts": "a.test", "port": "1", "tls": "off"}


def test_each_route_option_of_create_adds_a_route(api, cli):
    deployed(api)
    first = ("--http-hosts", "a.test", "--http-hosts", "b.test", "--http-port", "1")
    second = ("--route", "https://c.test/Api,host=d.test,port=2,strip-path")
    assert cli("service", "create", "-d", "--no-resolve-image", *first, *second, "x").status == 0
    assert sent_labels(api) == {
        "hosts": "a.test,b.test",
        "port": "1",
        "2.hosts": "https://c.test,d.test",
        "2.path": "/Api",
        "2.port": "2",
        "2.strip-path": "true",
    }


SECOND = {"2.hosts": "c.test", "2.port": "8080", "2.path": "/api"}


@pytest.mark.parametrize(
    ("options", "labels"),
    [
        (("--route-rm", "A.test"), {"hosts": "b.test", "port": "8080", **SECOND}),
        (("--route-rm", "https://c.test/api/"), {"hosts": "a.test,b.test", "port": "8080"}),
        (("--http-hosts", ""), SECOND),
        (
            ("--route-add", "c.test/api,port=9"),
            {"hosts": "a.test,b.test", "port": "8080", **SECOND, "2.port": "9"},
        ),
    ],
)
def test_update_removes_and_replaces_routes_by_name(api, cli, options, labels):
    second = route_labels("c.test", number=2, path="/api")
    deployed(api, routed("web", "a.test,b.test", second))
    assert cli("service", "update", "-d", *options, "web").err == ""
    assert sent_labels(api) == labels


def test_removal_of_an_unknown_route_gets_a_warning(api, cli):
    deployed(api, routed("web", "a.test"))
    result = cli("service", "update", "-d", "--route-rm", "a.test/api", "web")
    assert "--route-rm a.test/api has no effect" in result.err


@pytest.mark.parametrize("text", ["port=80", "a.test,prot=1", "a.test/a,path=/b", "a.test:8080"])
def test_invalid_route_option_sends_nothing(api, cli, text):
    result = cli("service", "create", "--route", text, "x")
    assert (result.status, result.err.startswith("error: --route: "), writes(api)) == (2, True, [])


# --- stack deploy -------------------------------------------------------------------------------


def stack_file(**routes):
    services = {
        name: {"image": "x", "deploy": {"x-swarmlet": {"http": {"hosts": host, "port": 8080}}}}
        for name, host in routes.items()
    }
    return json.dumps({"services": services})


def publisher(name):
    endpoint = {"Ports": [{"PublishedPort": 80, "TargetPort": 80}]}
    return swarm.service(name, EndpointSpec=endpoint)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (routed("blog", "a.test"), "the route a.test of shop_web is taken by blog"),
        (routed("shop_old", "a.test"), "taken by shop_old, which --prune would remove"),
        (publisher("traefik"), "port 80, which the routes of shop_web need, is published by"),
    ],
)
def test_deployment_with_a_taken_name_or_port_changes_nothing(api, cli, other, message):
    deployed(api, other)
    result = cli(*DEPLOY, stdin=stack_file(api="b.test", web="a.test"))
    assert (result.status, writes(api)) == (8, [])
    assert message in result.err


def test_a_service_that_takes_over_a_host_name_is_updated_before_the_one_that_loses_it(api, cli):
    deployed(api, routed("shop_web", "a.test"))
    assert cli(*DEPLOY, "-d", stdin=stack_file(web="b.test", api="a.test")).status == 0
    assert writes(api) == ["shop_api", "shop_web"]


def test_a_pruned_service_frees_port_80_before_the_first_route_is_created(api, cli):
    deployed(api, publisher("shop_traefik"))
    assert cli(*DEPLOY, "-d", "--prune", stdin=stack_file(web="a.test")).status == 0
    assert writes(api) == ["DELETE", "shop_web"]


def test_routes_are_refused_before_a_deployment_to_older_managers(api, cli):
    api.refuse("GET /swarmlet/stacks/shop/deployments", 501, "older")
    result = cli(*DEPLOY, stdin=stack_file(web="a.test"))
    assert (result.status, writes(api)) == (8, [])
    assert "upgrade swarmlet on all managers" in result.err


def test_certificate_gets_a_new_version_and_the_previous_one_stays(api, cli):
    cluster, stack = Cluster(api), json.loads(stack_file(web="a.test"))
    stack["services"]["web"]["deploy"]["x-swarmlet"]["http"]["tls"] = "secret:pem"
    for _ in range(3):
        content = pem_for("a.test").decode()
        text = json.dumps(stack | {"secrets": {"pem": {"content": content}}})
        assert cli(*DEPLOY, stdin=text).status == 0
    specs = (cluster.services[0][key] for key in ("PreviousSpec", "Spec"))
    assert [s["Labels"]["swarmlet.http.tls"] for s in specs] == [
        f"secret:{name}" for name in cluster.names()
    ]


# --- reports ------------------------------------------------------------------------------------

WORKING = RouteReport(
    url="https://a.test",
    host="a.test",
    path="",
    service="web",
    service_id="s",
    port=8080,
    ready_tasks=2,
    serving_nodes=("m1",),
    certificate=CertificateReport("ready", "CA, until 2030-01-01"),
    dns=NameReport(NameState.NODES, "m1", "points to m1"),
)
RUNNING = NodeProxyReport("m1", ProxyState.RUNNING, "2.6")
BROKEN = NodeProxyReport("w1", ProxyState.FAILED, problem="HAProxy is not installed")


def report(api, route, *nodes):
    api.on("GET /swarmlet/routes", msgspec.to_builtins(RoutesReport((route,), nodes)))


def test_route_ls_counts_proxy_nodes_and_reports_failed_certificates_and_proxies(api, cli):
    failed = CertificateReport("failed", "failed", message="the CA refused")
    route = msgspec.structs.replace(WORKING, certificate=failed)
    report(api, route, RUNNING, BROKEN, NodeProxyReport("w2", ProxyState.EXCLUDED))
    result = cli("route", "ls")
    assert result.out.splitlines()[1].split() == [
        *("https://a.test", "web:8080", "2", "1/2", "failed", "m1")
    ]
    assert result.err.splitlines() == [
        "https://a.test: its certificate: the CA refused",
        "routes are not served on w1: HAProxy is not installed",
    ]


def test_update_ends_with_the_url_and_its_problems(api, cli):
    web = routed("web", "a.test")
    deployed(api, web)
    api.on("GET /tasks", [swarm.task(web, 1)])
    report(api, msgspec.structs.replace(WORKING, problems=("no node serves it",)))
    assert cli("service", "update", "--http-port", "81", "web").err.splitlines()[-2:] == [
        "web has the route https://a.test",
        "warning: https://a.test: no node serves it",
    ]


def test_service_list_and_details_show_the_url(api, cli):
    deployed(api, routed("web", "a.test"))
    for line in (("service", "ls"), ("service", "inspect", "--pretty", "web")):
        assert "https://a.test->8080" in cli(*line).out


@pytest.mark.parametrize(("topic", "is_healthy"), [("route", True), ("http", False), ("tls", True)])
def test_service_with_a_faulty_route_does_not_run_as_asked(api, cli, topic, is_healthy):
    notes = [{"Topic": topic, "Message": "a line"}]
    deployed(api, swarm.health(routed("web", "a.test"), "running", running=1, Notes=notes))
    assert ("runs as asked" in cli("service", "why", "web").out) is is_healthy


@pytest.mark.parametrize(
    ("changes", "result"),
    [
        ({}, "ok"),
        ({"ready_tasks": 0, "asleep": True}, "ok"),
        ({"ready_tasks": 0}, "note"),
        ({"certificate": CertificateReport("pending", "pending")}, "note"),
        ({"dns": NameReport(NameState.MISSING, "no address", "has no address")}, "note"),
        ({"serving_nodes": (), "problems": ("no node serves it",)}, "note"),
    ],
)
def test_doctor_fails_a_broken_proxy_and_only_notes_a_faulty_route(api, cli, changes, result):
    report(api, msgspec.structs.replace(WORKING, **changes), RUNNING, BROKEN)
    findings = route_findings(cli.app(), ProblemReport(), cluster=True)
    assert [finding.result for finding in findings] == ["ok", "problem", result]


@pytest.mark.parametrize("noun", ["route", "certificate"])
def test_daemon_without_routes_is_reported_as_an_older_release(api, cli, noun):
    api.refuse(f"GET /swarmlet/{noun}s", 404, "page not found", code="not-found")
    assert "this swarmletd is an older release" in cli(noun, "ls").err


@pytest.mark.parametrize(("version", "written"), [("0.3.0", []), ("0.4.0", ["shop_web"])])
def test_a_route_allow_list_is_not_sent_to_a_manager_that_would_ignore_it(
    api, cli, version, written
):
    deployed(api)
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": version}]})
    route = "a.test,port=80,allow=::1,allow=192.0.2.0/24"
    result = cli(
        "service", "create", "-d", "--no-resolve-image", "--name=shop_web", "--route", route, "x"
    )
    assert writes(api) == written
    assert written or "would ignore swarmlet.http.allow" in result.err


@pytest.mark.parametrize(("version", "written"), [("0.3.0", []), ("0.4.0", ["shop_web"])])
def test_runtime_is_not_sent_to_a_manager_that_would_ignore_it(api, cli, version, written):
    deployed(api)
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": version}]})
    result = cli(
        "service", "create", "-d", "--no-resolve-image", "--name=shop_web", "--runtime=runsc", "x"
    )
    assert writes(api) == written
    assert written or "would ignore swarmlet.runtime" in result.err


@pytest.mark.parametrize(("version", "is_refused"), [("0.4.0", True), ("0.5.0", False)])
def test_archive_is_not_sent_to_a_manager_that_would_not_unpack_it(api, cli, version, is_refused):
    deployed(api)
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": version}]})
    secret = "--secret=source=site,target=/site,unpack=true"
    result = cli("service", "create", "-d", "--no-resolve-image", "--name=shop_web", secret, "x")
    assert ("would not unpack /site" in result.err) == is_refused


def test_unusable_passwords_are_refused_before_anything_is_deployed(api, cli):
    Cluster(api)
    stack = json.loads(stack_file(web="a.test")) | {"secrets": {"users": {"content": "sesame"}}}
    stack["services"]["web"]["deploy"]["x-swarmlet"]["http"]["password"] = "secret:users"
    result = cli(*DEPLOY, stdin=json.dumps(stack))
    assert "its line 1 is not USER:PASSWORD" in result.err
    assert all(request.method == "GET" for request in api.requests)
