"""The list of problems from managers of other releases, and which findings it stands for."""

import json
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.cli.common.problems import ProblemReport
from swarmlet.cli.https.route import _print_findings
from swarmlet.model.api.problems import ApiProblem
from swarmlet.model.https.reports import (
    CertificateReport,
    InactiveLabels,
    NodeProxyReport,
    ProxyState,
    RouteReport,
    RoutesReport,
)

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


def test_the_default_volume_policy_is_refused_for_a_manager_that_would_ignore_it(cli):
    done = cli("update", "--default-volume-policy", "move")
    assert done.status
    assert "would ignore --default-volume-policy" in done.err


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


@pytest.mark.parametrize(
    ("fields", "check"),
    [
        ({"Reason": DIFFERS_IN_0_4}, "state"),
        ({"Reason": "other words", "NodeCause": "state-differs"}, "state"),
        ({"Reason": DIFFERS_IN_0_4, "NodeCause": ""}, "problems"),
    ],
)
def test_doctor_recognizes_a_diverged_manager_by_its_cause_or_by_the_text_of_0_4(
    api, cli, fields, check
):
    api.on("GET /swarmlet/host", {})
    listing(api, entry("manager-unreachable", "m2", "title", Advice="do this", **fields))
    shown = json.loads(cli("doctor", "--only=state", "--only=problems", "--format=json").out)
    assert shown["Check"] == check
    assert (shown["Detail"], shown["Fix"]) == (f"title; {fields['Reason']}", "do this")


def test_status_prints_a_problem_of_an_unknown_kind_and_one_without_advice(api, cli):
    listing(api, WEB, NODE)
    output = cli("status").out
    assert "outage: web is down\n" in output
    assert output.endswith("warning: node w1 is down\n  why:  reason of w1\n")


WORKING = RouteReport(
    url="https://a.test", host="a.test", path="", service="web", service_id="1", port=80
)


def route_notes(answer, *entries):
    """The lines that ``route ls`` prints besides the listed problems."""
    notes = []
    listed = ProblemReport(msgspec.convert(entries, list[ApiProblem]))
    _print_findings(Mock(note=notes.append), [answer], listed)
    return notes


def test_route_list_does_not_repeat_the_reason_of_a_listed_problem():
    answer = RoutesReport((replace(WORKING, problems=("reason of web", "another fault")),))
    assert route_notes(answer, WEB) == ["https://a.test: another fault"]


def test_route_list_does_not_repeat_a_certificate_or_proxy_that_is_listed_as_a_problem():
    route = replace(WORKING, certificate=CertificateReport("failed", "failed", message="refused"))
    nodes = (
        NodeProxyReport("w1", ProxyState.FAILED, problem="no HAProxy"),
        NodeProxyReport("w2", ProxyState.UNKNOWN, problem="silent"),
    )
    answer = RoutesReport((route,), nodes)
    assert len(route_notes(answer)) == 3
    listed = [entry("proxy-failed", name, "title") for name in ("w1", "w2")]
    listed.append(entry("certificate-failed", "a.test", "title", Service="web"))
    assert route_notes(answer, *listed) == ["the proxy could not be checked on w2: silent"]


@pytest.mark.parametrize("is_older", [False, True])
def test_route_list_tells_once_of_each_service_with_inactive_labels(is_older):
    """The listed problem of ``api`` is not printed, because that service has no route."""
    labels = [InactiveLabels(name, f"other words about {name}") for name in ("web", "api")]
    if is_older:
        texts = [f"service {name}: its route labels are not in effect" for name in ("web", "api")]
        answer = RoutesReport((WORKING,), inactive=tuple(texts))
    else:
        texts = [each.text for each in labels]
        answer = RoutesReport((WORKING,), inactive=tuple(texts), inactive_labels=tuple(labels))
    listed = [entry("route-unserved", name, "title", Service=name) for name in ("web", "api")]
    assert route_notes(answer, *listed) == texts[1:]
