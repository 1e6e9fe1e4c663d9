"""``status``, ``service why``, ``route ls`` and ``doctor`` show the manager's list of problems."""

import json

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.model.https.reports import (
    CertificateReport,
    InactiveLabels,
    NodeProxyReport,
    ProxyState,
    RoutesReport,
)

from tests.fakes import swarm
from tests.unit.cli.https.test_routes import WORKING, deployed, report, routed
from tests.unit.cli.system.test_doctor import HERE, shaped

DIFFERS_IN_0_4 = "the state of this manager differs from that of the other managers"
#: A daemon of 0.4 sends no code beside this reason.
NO_LEADER = "the swarm has no leader: 1 of 2 needed managers answer"
UNREPORTED = "the leader has not reported on disks, managers and routes"


def entry(kind, name, title, **more):
    fields = {"ID": f"{kind}/{name}", "Kind": kind, "Object": name, "Stack": "", "Service": ""}
    fields |= {"Since": None, "Title": title, "Reason": f"reason of {name}", "CausedBy": []}
    return fields | {"Severity": "warning", "Advice": ""} | more


NODE = entry("node-down", "w1", "node w1 is down")
WEB = entry(
    *("kind-of-the-future", "web", "web is down"),
    Service="web",
    Severity="outage",
    Advice="swarmlet service why web",
    CausedBy=[NODE["ID"]],
)


@pytest.fixture(autouse=True)
def _version(api):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]})


def listing(api, *entries, stale=""):
    api.on("GET /swarmlet/problems", list(entries))
    if stale:
        api.headers["Swarmlet-Stale"] = stale


def test_status_prints_one_line_if_there_is_no_problem(api, cli):
    listing(api)
    assert cli("status") == (0, "No problems.\n", "")
    assert cli("status", "--format", "json") == (0, "", "")


def test_a_second_outage_is_listed_before_the_warnings_of_the_first(api, cli):
    slow = entry("route-failing", "api", "api is slow", Severity="degraded")
    listing(api, WEB, NODE, entry("job-failed", "dump", "dump fails", Severity="outage"), slow)
    titles = [line for line in cli("status").out.splitlines()[1:] if not line.startswith(" ")]
    assert titles == [
        "outage: web is down",
        "outage: dump fails",
        "degraded: api is slow",
        "warning: node w1 is down",
    ]


def test_the_default_volume_policy_is_refused_for_a_manager_that_would_ignore_it(cli):
    done = cli("update", "--default-volume-policy", "move")
    assert done.status
    assert "would ignore --default-volume-policy" in done.err


def test_status_prints_each_problem_with_its_reason_cause_and_next_command(api, cli):
    listing(api, WEB, NODE)
    done = cli("status")
    assert (done.status, done.err) == (9, "")
    assert done.out.splitlines() == [
        "2 problems",
        "outage: web is down",
        "  why:  reason of web",
        "  from: node w1 is down",
        "  next: swarmlet service why web",
        "warning: node w1 is down",
        "  why:  reason of w1",
    ]


def test_status_prints_the_entries_or_their_ids_for_programs(api, cli):
    listing(api, WEB, NODE)
    done = cli("status", "--format", "json")
    assert (done.status, [*map(json.loads, done.out.splitlines())]) == (9, [WEB, NODE])
    assert cli("-q", "status").out.split() == [WEB["ID"], NODE["ID"]]


@pytest.mark.parametrize(
    ("stale", "entries", "status"),
    [(NO_LEADER, (), 5), (NO_LEADER, (NODE,), 5), (UNREPORTED, (), 6), (UNREPORTED, (NODE,), 9)],
)
def test_status_warns_and_fails_if_the_list_may_be_incomplete(api, cli, stale, entries, status):
    listing(api, *entries, stale=stale)
    done = cli("status")
    assert done.status == status
    assert "No problems" not in done.out
    assert f"may be old or incomplete: {stale}" in done.err


@pytest.mark.parametrize("code", ["not-a-manager", "locked"])
def test_status_fails_on_a_node_without_the_state(api, cli, code):
    api.refuse("GET /swarmlet/problems", 503, "no state here", code=code)
    assert cli("status")[:2] == (6, "")


def test_status_warns_that_a_0_3_manager_reports_fewer_kinds_of_problems(api, cli):
    listing(api, {key: value for key, value in NODE.items() if key not in {"Severity", "Advice"}})
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.3.0"}]})
    done = cli("status")
    assert (done.status, done.out.splitlines()[1]) == (9, "problem: node w1 is down")
    assert "fewer kinds of problems" in done.err

    def without_quorum(_request):
        api.headers["Swarmlet-Stale"] = NO_LEADER
        return []

    api.on("GET /nodes", without_quorum)
    assert cli("status").status == 5


@pytest.fixture
def web(api):
    service = swarm.health(routed("web", "a.test"), "running", running=1)
    deployed(api, service)
    report(api, WORKING)
    sidecar = {"Spec": {"Name": "pool", "Labels": {"swarmlet.sidecar.of": "web"}}, "ID": "pool"}
    api.on("GET /services", lambda request: [sidecar] if request.filters else [service])


@pytest.mark.usefixtures("web")
@pytest.mark.parametrize(("owner", "is_own"), [("web", True), ("pool", True), ("other", False)])
def test_why_shows_the_problems_of_a_service_and_of_its_sidecars(api, cli, owner, is_own):
    listing(api, WEB | {"Service": owner}, NODE)
    output = cli("service", "why", "web").out
    assert output.startswith("outage: web is down") is is_own
    assert ("runs as asked" not in output) is is_own
    assert "swarmlet service why web" not in output


@pytest.mark.usefixtures("web")
def test_service_is_not_said_to_run_as_asked_if_the_list_is_unknown(api, cli):
    api.refuse("GET /swarmlet/problems", 503, "not now", code="unavailable")
    done = cli("service", "why", "web")
    assert "runs as asked" not in done.out
    assert "not everything was checked: not now" in done.err


@pytest.mark.usefixtures("web")
def test_route_list_shows_the_problems_of_its_services(api, cli):
    listing(api, WEB, NODE)
    assert cli("route", "ls").err == "warning: web is down; reason of web\n"
    assert json.loads(cli("route", "ls", "--format", "json").out)["Problems"] == "web is down"


@pytest.mark.usefixtures("web")
def test_doctor_has_a_line_for_each_problem_and_passes_no_route_that_has_one(api, cli):
    api.on("GET /swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/proxy", {})
    listing(api, WEB, NODE, entry("volume-unprotected", "data", "volume data is not protected"))
    done = cli("doctor", "--format", "{{.Where}} {{.Check}} {{.Result}}")
    assert [line for line in done.out.splitlines() if line.startswith("cluster")] == [
        "cluster problems problem",
        "cluster problems warning",
        "cluster volumes warning",
    ]
    assert done.status == 1
    assert "the cluster's 3 problems" in done.err
    assert cli("doctor", "--only", "kernel").status == 0


@pytest.mark.usefixtures("web")
@pytest.mark.parametrize(
    ("check", "kind", "reason"),
    [
        ("published-ports", "port-taken", "port 22/tcp is in use by sshd"),
        ("volumes", "volume-differs", "it exists with other options"),
        ("notifications", "receiver-failing", "all requests to it fail"),
        ("state", "manager-unreachable", DIFFERS_IN_0_4),
    ],
)
def test_doctor_shows_a_listed_problem_under_its_check(api, cli, check, kind, reason):
    api.on("GET /swarmlet/host", shaped(HERE))
    listing(api, NODE, entry(kind, "x", "title", Reason=reason, Advice="do this"))
    finding = json.loads(cli("doctor", "--only", check, "--format", "json").out)
    assert (finding["Detail"], finding["Fix"]) == (f"title; {reason}", "do this")


@pytest.mark.usefixtures("web")
@pytest.mark.parametrize(
    ("cause", "reason", "check"),
    [("state-differs", "other words", "state"), ("", DIFFERS_IN_0_4, "problems")],
)
def test_doctor_knows_a_differing_state_by_the_cause_of_its_node(api, cli, cause, reason, check):
    api.on("GET /swarmlet/host", shaped(HERE))
    listing(api, entry("manager-unreachable", "m2", "title", Reason=reason, NodeCause=cause))
    shown = cli("doctor", "--only", "state", "--only", "problems", "--format", "json")
    assert json.loads(shown.out)["Check"] == check


def test_route_list_does_not_repeat_the_reason_of_a_listed_problem(api, cli):
    report(api, replace(WORKING, problems=("reason of web", "another fault")))
    listing(api, WEB)
    assert cli("route", "ls").err.splitlines() == [
        "warning: web is down; reason of web",
        "https://a.test: another fault",
    ]


def route_notes(api, cli, answer, *entries):
    """The lines that ``route ls`` prints besides the listed problems."""
    api.on("GET /swarmlet/routes", msgspec.to_builtins(answer))
    listing(api, *entries)
    return [line for line in cli("route", "ls").err.splitlines() if not line.startswith("warning")]


def test_route_list_knows_a_listed_certificate_or_proxy_by_its_object(api, cli):
    route = replace(WORKING, certificate=CertificateReport("failed", "failed", message="refused"))
    nodes = (
        NodeProxyReport("w1", ProxyState.FAILED, problem="no HAProxy"),
        NodeProxyReport("w2", ProxyState.UNKNOWN, problem="silent"),
    )
    answer = RoutesReport((route,), nodes)
    assert len(route_notes(api, cli, answer)) == 3
    listed = [entry("proxy-failed", name, "title") for name in ("w1", "w2")]
    listed.append(entry("certificate-failed", "a.test", "title", Service="web"))
    assert route_notes(api, cli, answer, *listed) == [
        "the proxy could not be checked on w2: silent"
    ]


@pytest.mark.parametrize("is_older", [False, True])
def test_route_list_tells_once_of_each_service_with_inactive_labels(api, cli, is_older):
    """The listed problem of ``api`` is not printed, because that service has no route."""
    labels = [InactiveLabels(name, f"other words about {name}") for name in ("web", "api")]
    if is_older:
        texts = [f"service {name}: its route labels are not in effect" for name in ("web", "api")]
        answer = RoutesReport((WORKING,), inactive=tuple(texts))
    else:
        texts = [each.text for each in labels]
        answer = RoutesReport((WORKING,), inactive=tuple(texts), inactive_labels=tuple(labels))
    listed = [entry("route-unserved", name, "title", Service=name) for name in ("web", "api")]
    assert route_notes(api, cli, answer, *listed) == texts[1:]


def test_why_does_not_repeat_the_reason_of_a_problem_as_a_note(api, cli):
    notes = [{"Topic": "network", "Message": text} for text in (WEB["Reason"], "another")]
    deployed(api, swarm.health(swarm.service("web"), "running", running=1, Notes=notes))
    listing(api, WEB)
    output = cli("service", "why", "web").out
    assert (output.count(WEB["Reason"]), output.count("Network: another")) == (1, 1)


def test_status_names_stopped_services_and_counts_them_as_no_problem(api, cli):
    listing(api)
    api.on("GET /services", [swarm.service("web") | {"Stopped": True}, swarm.service("db")])
    assert cli("status")[:2] == (0, "No problems.\nStopped on purpose: web (swarmlet start NAME)\n")


def test_why_does_not_say_that_a_recovery_has_stopped_a_service_on_purpose(api, cli):
    deployed(api, swarm.health(swarm.service("web") | {"Stopped": True}, "stopped"))
    listing(api)
    assert "on purpose" in cli("service", "why", "web").out
    listing(api, WEB | {"Kind": "recovery-unfinished"})
    output = cli("service", "why", "web").out
    assert (WEB["Reason"] in output, "on purpose" in output) == (True, False)
