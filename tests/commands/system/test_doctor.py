"""The output and exit status of ``swarmlet doctor``."""

import json

import pytest
from swarmlet.host import repair

from tests.commands.outages import lose_quorum, take_down


def test_doctor_passes_on_a_healthy_machine(make_cluster):
    done = make_cluster(managers=0, spare=1).ok("doctor")
    lines = done.out.splitlines()
    assert lines[:3] == [
        "RESULT   CHECK          DETAIL",
        "ok       kernel         Linux 6.1.0, cgroup v2",
        "ok       programs       ip, nft, iptables are installed",
    ]
    assert done.err == f"{len(lines) - 1} checks, no problem. Nothing was changed.\n"


def test_doctor_reports_an_obstacle_of_a_kind_that_only_a_newer_node_knows(cluster, cli):
    facts = cluster.get("/swarmlet/host")
    facts["Reach"] |= {"Peers": 1, "Obstacles": {"w1": "why"}, "ObstacleKinds": {"w1": "new-kind"}}
    cluster.script("GET /swarmlet/host", (200, facts))
    assert "this node does not reach w1: why" in cli("doctor", "--only", "peers").out


def test_doctor_prints_the_fix_below_a_problem_and_exits_with_1(cluster, cli):
    cluster.machines["n1"].host.change_facts(ip_forward=False, clock_synchronized=False)
    done = cli("doctor", "--only", "ip-forward", "--only", "clock")
    assert done.status == 1
    assert done.out.splitlines()[1:] == [
        "problem   ip-forward   net.ipv4.ip_forward is 0: networks do not work",
        "          fix: sudo swarmlet doctor --fix ip-forward",
        (
            "warning   clock        nothing synchronises the clock: certificates and logs need the "
            "correct time"
        ),
        "          fix: sudo swarmlet doctor --fix clock",
    ]
    assert "error: 1 problem, 1 warning" in done.err
    assert json.loads(cli("doctor", "--only", "ip-forward", "--format", "json").out) == {
        "Where": "n1",
        "Check": "ip-forward",
        "Result": "problem",
        "Detail": "net.ipv4.ip_forward is 0: networks do not work",
        "Fix": "sudo swarmlet doctor --fix ip-forward",
    }


def test_doctor_fix_repairs_only_failed_checks_and_reports_each(cluster, monkeypatch):
    host = cluster.machines["n1"].host

    def mend() -> str:
        host.change_facts(ip_forward=True)
        return "it is on now"

    monkeypatch.setitem(repair.FIXES, "ip-forward", mend)
    monkeypatch.setitem(repair.FIXES, "clock", lambda: "it was touched")
    host.change_facts(ip_forward=False)
    assert cluster.ok("doctor", "--fix", "ip-forward", "--fix", "clock").err.splitlines() == [
        "ip-forward: it is on now",
        "clock: nothing to fix",
        "24 checks, no problem.",
    ]


def test_invalid_doctor_options_are_usage_errors(cli):
    for words, message in [
        ("--only moon", "there is no check moon"),
        ("--fix moon", "there is no check moon"),
        ("--fix disk", "--fix cannot fix disk"),
        ("--fix clock --cluster", "--fix changes only this machine"),
    ]:
        done = cli("doctor", *words.split())
        assert done.status == 2
        assert message in done.err


def test_doctor_cluster_checks_each_node_the_cluster_once_and_the_networks(make_cluster):
    cluster = make_cluster(managers=2)
    cluster.ok("update", "--encrypt")
    cluster.machines["n2"].host.change_facts(clock_synchronized=False, suspects=("ufw",))
    for machine in cluster.machines.values():
        machine.host.dns_error = "it is gone"
    done = cluster.run("doctor", "--cluster")
    assert done.status == 1
    rows = [line.split()[:3] for line in done.out.splitlines()[1:] if "fix:" not in line]
    assert [row for row in rows if row[2] not in {"problems", "risks"}] == [
        ["note", "cluster", "managers"],
        ["warning", "n2", "clock"],
        ["problem", "n1", "names"],
        ["problem", "n2", "names"],
    ]
    assert "more checks are ok; --format json shows them" in done.err
    only = cluster.run("doctor", "--cluster", "--only=names", "--format", "{{.Where}} {{.Check}}")
    assert only.out.splitlines() == ["n1 names", "n2 names"]


def test_doctor_notes_a_second_machine_with_a_nodes_identity(make_cluster):
    cluster = make_cluster(workers=1, spare=1)
    cluster.machines["n3"].kill(cluster.machines["n2"].disk.image())
    message = cluster.until(lambda: cluster.get("/nodes/n2")["Status"].get("Message"))
    done = cluster.run("doctor", "--cluster", "--only", "identity")
    assert "a copy of this node at 192.0.2.13" in message
    assert message in done.out
    assert "swarmlet leave --force" in done.out


def test_doctor_does_not_report_a_diverged_manager_as_a_cloned_node(cluster, cli):
    """The answer is scripted, because only a bug makes a manager's state differ."""
    [node] = cluster.get("/nodes")
    node["Status"] |= {"Cause": "state-differs", "Message": "any words"}
    cluster.script("GET /nodes", (200, [node]))
    output = cli("doctor", "--cluster", "--format", "{{.Where}} {{.Check}}").out
    assert "n1 kernel" in output
    assert "identity" not in output


def test_doctor_warns_of_an_older_node_and_still_checks_its_networks(make_cluster):
    cluster = make_cluster(workers=1)
    route = f"GET /swarmlet/nodes/{cluster.machines['n2'].node_id}/swarmlet/host"
    cluster.script(route, (403, {"message": "managers may not ask this"}))
    findings = map(json.loads, cluster.ok("doctor", "--cluster", "--format=json").out.splitlines())
    of_node = {row["Check"]: row["Result"] for row in findings if row["Where"] == "n2"}
    assert (of_node["daemon"], of_node["names"]) == ("warning", "ok")


@pytest.mark.parametrize("state", ["down", "ready"])
@pytest.mark.parametrize("autolock", [True, False])
def test_doctor_advises_to_unlock_a_silent_manager_if_autolock_is_on(make_cluster, state, autolock):
    """Without a quorum, nobody can mark the node as down."""
    cluster = make_cluster(managers=3 if state == "down" else 2)
    if autolock:
        cluster.ok("update", "--autolock")
    if state == "down":
        take_down(cluster, "n2")
    else:
        lose_quorum(cluster)
    done = cluster.run("doctor", "--cluster")
    assert ("if n2 was restarted, run sudo swarmlet unlock there" in done.out) is autolock
    assert "one that runs may be locked or have stopped itself" in done.out
    assert [line.split()[1:3] for line in done.out.splitlines()].count(["cluster", "quorum"]) == 1
