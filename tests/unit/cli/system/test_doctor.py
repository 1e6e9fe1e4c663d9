"""Requests, output and exit status of ``swarmlet doctor``."""

import json
import socket

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet import __version__
from swarmlet.host import repair
from swarmlet.host.core.facts import HostFacts
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.unit.cli.conftest import Cli
from tests.unit.host.core.test_checks import MANAGER, WELL
from tests.unit.host.core.test_network_checks import report

HERE = replace(WELL, daemon=__version__, member=replace(MANAGER, expires=2**62))
M, W = swarm.node("mgr-1")["ID"], swarm.node("wrk-1")["ID"]


def shaped(facts: HostFacts) -> Json:
    return msgspec.to_builtins(facts)


def test_doctor_passes_on_a_healthy_machine(api, cli):
    api.on("GET /swarmlet/host", shaped(HERE))
    done = cli("doctor")
    assert done.status == 0
    assert done.out.splitlines()[:3] == [
        "RESULT   CHECK          DETAIL",
        "ok       kernel         Linux 6.1.0, cgroup v2",
        "ok       programs       ip, nft, iptables are installed",
    ]
    assert done.err == "24 checks, no problem. Nothing was changed.\n"


def test_doctor_reports_an_obstacle_of_a_kind_that_only_a_newer_node_knows(api, cli):
    reach = replace(HERE.reach, peers=1, obstacles={"w1": "why"}, obstacle_kinds={"w1": "new-kind"})
    api.on("GET /swarmlet/host", shaped(replace(HERE, reach=reach)))
    assert "this node does not reach w1: why" in cli("doctor", "--only", "peers").out


def test_doctor_prints_the_fix_below_a_problem_and_exits_with_1(api, cli):
    api.on("GET /swarmlet/host", shaped(replace(HERE, ip_forward=False, clock_synchronized=False)))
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
    output = cli("doctor", "--only", "ip-forward", "--format", "json").out
    assert json.loads(output) == {
        "Where": "m1",
        "Check": "ip-forward",
        "Result": "problem",
        "Detail": "net.ipv4.ip_forward is 0: networks do not work",
        "Fix": "sudo swarmlet doctor --fix ip-forward",
    }


def test_doctor_checks_the_machine_itself_without_a_daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    done = Cli(tmp_path / "nobody.sock")("doctor", "--only", "engine", "--only", "daemon")
    assert done.status == 1
    assert "problem   engine   cannot reach the Docker Engine" in done.out
    assert "warning   daemon   swarmletd does not answer; init and join need it" in done.out


def test_doctor_does_not_wait_for_a_hung_daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    monkeypatch.setattr("swarmlet.cli.system.doctor.ALIVE_WITHIN", 0.01)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(tmp_path / "hung.sock"))
        hung.listen()
        done = Cli(tmp_path / "hung.sock")("doctor", "--only", "daemon")
    assert "swarmletd does not answer" in done.out


def test_doctor_fix_repairs_only_failed_checks_and_reports_each(api, cli, monkeypatch):
    def mend() -> str:
        api.on("GET /swarmlet/host", shaped(HERE))
        return "it is on now"

    monkeypatch.setitem(repair.FIXES, "ip-forward", mend)
    monkeypatch.setitem(repair.FIXES, "clock", pytest.fail)
    api.on("GET /swarmlet/host", shaped(replace(HERE, ip_forward=False)))
    done = cli("doctor", "--fix", "ip-forward", "--fix", "clock")
    assert done.status == 0
    assert done.err.splitlines() == [
        "ip-forward: it is on now",
        "clock: nothing to fix",
        "24 checks, no problem.",
    ]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--only", "moon"), "there is no check moon"),
        (("--fix", "moon"), "there is no check moon"),
        (("--fix", "disk"), "--fix cannot fix disk"),
        (("--fix", "clock", "--cluster"), "--fix changes only this machine"),
    ],
)
def test_invalid_doctor_options_are_usage_errors(api, cli, args, message):
    api.on("GET /swarmlet/host", shaped(HERE))
    done = cli("doctor", *args)
    assert done.status == 2
    assert message in done.err


def test_doctor_cluster_checks_each_node_the_cluster_once_and_the_networks(api, cli):
    full = replace(HERE, hostname="wrk-1", clock_synchronized=False, suspects=("ufw",))
    few = replace(HERE, member=replace(HERE.member, reachable=2))
    api.on(f"GET /swarmlet/nodes/{M}/swarmlet/host", shaped(few))
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(full))
    api.on("GET /swarmlet/network/check", report(Resolver="it is gone"))
    done = cli("doctor", "--cluster")
    assert done.status == 1
    assert [line.split()[:3] for line in done.out.splitlines()[1:] if "fix:" not in line] == [
        ["warning", "cluster", "quorum"],
        ["warning", "wrk-1", "clock"],
        ["problem", "mgr-1", "names"],
        ["problem", "wrk-1", "names"],
    ]
    assert "more checks are ok; --format json shows them" in done.err
    only = cli("doctor", "--cluster", "--only", "names", "--format", "{{.Where}} {{.Check}}")
    assert only.out.splitlines() == ["mgr-1 names", "wrk-1 names"]


def test_doctor_notes_a_second_machine_with_a_nodes_identity(api, cli):
    worker, message = swarm.node("wrk-1"), "refused a copy of this node at 10.0.0.9"
    api.on("GET /nodes", [worker | {"Status": worker["Status"] | {"Message": message}}])
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster", "--only", "identity")
    assert message in done.out
    assert "swarmlet leave --force" in done.out


def test_doctor_does_not_report_a_diverged_manager_as_a_cloned_node(api, cli):
    worker = swarm.node("wrk-1")
    differs = {"Cause": "state-differs", "Message": "any words"}
    api.on("GET /nodes", [worker | {"Status": worker["Status"] | differs}])
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    output = cli("doctor", "--cluster", "--format", "{{.Where}} {{.Check}}").out
    assert "wrk-1 kernel" in output
    assert "identity" not in output


def test_doctor_warns_of_an_older_node_and_still_checks_its_networks(api, cli):
    api.on(f"GET /swarmlet/nodes/{M}/swarmlet/host", shaped(HERE))
    api.refuse(f"GET /swarmlet/nodes/{W}/swarmlet/host", 403, "managers may not ask this")
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster", "--format", "json")
    findings = [json.loads(line) for line in done.out.splitlines()]
    of_node = {
        finding["Check"]: finding["Result"] for finding in findings if finding["Where"] == "wrk-1"
    }
    assert (done.status, of_node["daemon"], of_node["names"]) == (0, "warning", "ok")


@pytest.mark.parametrize("state", ["down", "ready"])
@pytest.mark.parametrize("autolock", [True, False])
def test_doctor_advises_to_unlock_a_silent_manager_if_autolock_is_on(api, cli, state, autolock):
    other = swarm.node("mgr-2", leader=True)
    other["Status"]["State"] = state
    api.on("GET /nodes", [swarm.node("mgr-1", leader=True), other])
    member = replace(HERE.member, autolock=autolock, managers=3, reachable=2)
    api.on(f"GET /swarmlet/nodes/{M}/swarmlet/host", shaped(replace(HERE, member=member)))
    api.refuse(f"GET /swarmlet/nodes/{other['ID']}/swarmlet/host", 503, "it does not answer")
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster")
    assert ("if mgr-2 was restarted, run sudo swarmlet unlock there" in done.out) is autolock
    assert "one that runs may be locked or have stopped itself" in done.out
