"""The verdict of ``doctor`` on the report about one route."""

import msgspec
import pytest
from swarmlet.cli.https.findings import _route_finding
from swarmlet.model.https.reports import CertificateReport, NameReport, NameState, RouteReport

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
def test_doctor_reports_a_faulty_route_only_as_a_note(changes, result):
    assert _route_finding(msgspec.structs.replace(WORKING, **changes)).result == result
