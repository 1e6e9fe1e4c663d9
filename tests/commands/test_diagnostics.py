"""The output and exit status of ``network plan`` and ``network doctor``."""

import json

import pytest
from swarmlet.cli import diagnostics
from swarmlet.net.plan.constants import DEVICE

from tests.commands.outages import silence, take_down

CHECK = "GET /swarmlet/network/check"


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=1)


def rows_of(result):
    return [json.loads(line) for line in result.out.splitlines()]


def test_network_plan_prints_text_json_or_a_template(cluster, cli):
    plan = cluster.get("/swarmlet/network/plan")
    assert cli("network", "plan") == (0, plan["Text"], "")
    assert json.loads(cli("network", "plan", "--format", "json").out)["Plan"] == plan["Plan"]
    assert cli("network", "plan", "--format", "{{.NodeID}}").out == f"{plan['NodeID']}\n"


def test_network_plan_warns_if_the_kernel_does_not_match(cluster, cli):
    cluster.machines["n1"].host.kernel_error = "nft: no"
    assert "the kernel does not match this plan yet: nft: no" in cli("network", "plan").err


def test_network_doctor_lists_all_checks_of_a_healthy_cluster(cluster, cli):
    result = cluster.ok("network", "doctor")
    assert result.out.splitlines() == [
        "WHERE       CHECK          RESULT   DETAIL                     FIX",
        "n1          forwarding     ok       the kernel is as planned",
        "n1          names          ok",
        "n2          forwarding     ok       the kernel is as planned",
        "n2          names          ok",
        "n1          clock          ok",
        "n2          clock          ok",
        "n1 <-> n2   control port   ok",
        "n1 <-> n2   vxlan          ok       1450 bytes pass",
    ]
    lines = result.err.splitlines()
    assert sorted(line.split()[1] for line in lines[:2]) == ["n1", "n2"]
    assert lines[1].endswith("(2 of 2)")
    assert lines[2:] == ["8 checks, no problem."]
    assert cli("-q", "network", "doctor").err == ""


def test_network_doctor_names_problems_and_repairs_every_node_only_with_fix(cluster, cli):
    hosts = [machine.host for machine in cluster.machines.values()]
    for host in hosts:
        host.drift.append("route x is missing")
    result = cli("network", "doctor", "--format", "json")
    assert result.status == 1
    assert (
        '{"Where": "n2", "Check": "forwarding", "Result": "problem", '
        '"Detail": "route x is missing", "Fix": "swarmlet network doctor --fix"}'
    ) in result.out.splitlines()
    assert "error: 2 problems" in result.err
    fixed = cluster.ok("network", "doctor", "--fix")
    assert "n1 forwarding repaired route x is missing" in " ".join(fixed.out.split())
    assert [host.drift for host in hosts] == [[], []]
    assert len(cluster.sent(CHECK)) == 2


def test_the_last_line_of_network_doctor_counts_warnings(cluster):
    cluster.machines["n2"].disk.is_full = True
    cluster.ok("network", "create", "-d", "overlay", "back")
    cluster.ok("service", "create", "-d", "--replicas=0", "--network=back", "serves:1")
    cluster.sleep(10)
    assert cluster.ok("network", "doctor").err.endswith(" checks, 1 warning.\n")


def test_network_doctor_reports_an_unresponsive_node_as_a_problem(cluster, cli):
    silence(cluster, "n2")
    result = cli("network", "doctor", "--format", "json")
    [row] = (row for row in rows_of(result) if row["Where"] == "n2")
    assert (result.status, row["Check"], row["Result"]) == (1, "control port", "problem")
    assert "timed out" in row["Detail"]
    assert "n2 runs, because the leader receives its heartbeats" in row["Fix"]


def test_network_doctor_does_not_query_a_node_that_is_down(cluster, cli):
    take_down(cluster, "n2")
    result = cli("network", "doctor")
    assert result.status == 1
    assert "the node is down" in result.out
    assert [r.query["node"] for r in cluster.sent(CHECK)] == [cluster.machines["n1"].node_id]


def test_network_doctor_on_a_worker_checks_only_that_node(cluster, cli):
    cluster.machines["n1"].host.blocked_devices.add(DEVICE)
    result = cli("network", "doctor", on="n2")
    assert result.status == 1
    assert [line.split()[0] for line in result.out.splitlines()[1:]] == ["n2", "n2", "n1", "n1"]
    assert cluster.sent(CHECK)[0].query == {}
    assert not cluster.sent("GET /nodes")


def test_network_doctor_omits_passed_checks_from_a_long_table(cluster, monkeypatch):
    monkeypatch.setattr(diagnostics, "SHOWN", 7)
    cluster.machines["n2"].host.dns_error = "it is gone"
    result = cluster.run("network", "doctor")
    assert result.out.splitlines()[1].startswith("n2      names   problem   it is gone")
    assert len(result.out.splitlines()) == 2
    assert "7 more checks are ok" in result.err
