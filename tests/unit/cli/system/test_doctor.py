"""``swarmlet doctor``: whom it asks, what it prints, how it ends."""

import json
import socket
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet import __version__
from swarmlet.host import repair
from swarmlet.host.core.facts import HostFacts
from swarmlet.model.objects import STATE_DIFFERS

from tests.fakes import swarm
from tests.unit.cli.conftest import Cli
from tests.unit.host.core.test_checks import MANAGER, WELL
from tests.unit.host.core.test_network_checks import report

Json = Any

HERE = replace(WELL, daemon=__version__, member=replace(MANAGER, expires=2**62))
M, W = swarm.node("mgr-1")["ID"], swarm.node("wrk-1")["ID"]


def shaped(facts: HostFacts) -> Json:
    return msgspec.to_builtins(facts)


def test_a_machine_that_is_well(api, cli):
    api.on("GET /swarmlet/host", shaped(HERE))
    done = cli("doctor")
    assert done.status == 0
    assert done.out.splitlines()[:3] == [
        "RESULT   CHECK          DETAIL",
        "ok       kernel         Linux 6.1.0, cgroup v2",
        "ok       programs       ip, nft, iptables are installed",
    ]
    assert done.err == "24 checks, no problem. Nothing was changed.\n"


def test_a_problem_has_its_way_out_below_it_and_ends_with_status_1(api, cli):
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
    told = cli("doctor", "--only", "ip-forward", "--format", "json").out
    assert json.loads(told) == {
        "Where": "m1",
        "Check": "ip-forward",
        "Result": "problem",
        "Detail": "net.ipv4.ip_forward is 0: networks do not work",
        "Fix": "sudo swarmlet doctor --fix ip-forward",
    }


def test_without_a_daemon_it_looks_by_itself(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    done = Cli(tmp_path / "nobody.sock")("doctor", "--only", "engine", "--only", "daemon")
    assert done.status == 1
    assert "problem   engine   cannot reach the Docker Engine" in done.out
    assert "warning   daemon   swarmletd does not answer; init and join need it" in done.out


def test_a_daemon_that_hangs_is_not_waited_for(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_ENGINE_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("SWARMLET_STATE_DIR", str(tmp_path))
    monkeypatch.setattr("swarmlet.cli.system.doctor.ALIVE_WITHIN", 0.01)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(tmp_path / "hung.sock"))
        hung.listen()
        done = Cli(tmp_path / "hung.sock")("doctor", "--only", "daemon")
    assert "swarmletd does not answer" in done.out


def test_a_fix_says_what_it_did_and_what_is_well_is_left_alone(api, cli, monkeypatch):
    def mend() -> str:
        api.on("GET /swarmlet/host", shaped(HERE))
        return "it is on now"

    monkeypatch.setattr(repair, "FIXES", {"ip-forward": mend, "clock": pytest.fail})
    api.on("GET /swarmlet/host", shaped(replace(HERE, ip_forward=False)))
    done = cli("doctor", "--fix", "ip-forward", "--fix", "clock")
    assert done.status == 0
    assert done.err.splitlines() == [
        "ip-forward: it is on now",
        "clock: nothing to fix",
        "24 checks, no problem.",
    ]


@pytest.mark.parametrize(
    ("args", "said"),
    [
        (("--only", "moon"), "there is no check moon"),
        (("--fix", "moon"), "there is no check moon"),
        (("--fix", "disk"), "--fix cannot fix disk"),
        (("--fix", "clock", "--cluster"), "--fix changes only this machine"),
    ],
)
def test_what_cannot_be_done_is_said_before_anything_is(api, cli, args, said):
    api.on("GET /swarmlet/host", shaped(HERE))
    done = cli("doctor", *args)
    assert done.status == 2
    assert said in done.err


def test_a_whole_cluster(api, cli):
    """Each node for itself, what managers say only once, and the networks between them."""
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


def test_volumes_that_keep_their_former_options_are_named(api, cli):
    for node in (M, W):
        api.on(f"GET /swarmlet/nodes/{node}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    told = "volume data already exists with other options (device)"
    task = swarm.task(swarm.service("web"), 1, err=told)
    failing = task | {"Status": {"State": "running", "FailedCheck": "no volume's fault"}}
    api.on("GET /tasks", [task | {"NodeID": W}, failing])
    done = cli("doctor", "--cluster", "--only", "volumes", "--format", "json")
    assert done.status == 0
    found = json.loads(done.out)
    assert (found["Where"], found["Result"], found["Detail"]) == ("wrk-1", "warning", told)


def test_a_copy_of_a_node_is_named(api, cli):
    """The leader wrote down where it was refused."""
    worker, told = swarm.node("wrk-1"), "refused a copy of this node at 10.0.0.9"
    api.on("GET /nodes", [worker | {"Status": worker["Status"] | {"Message": told}}])
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster", "--only", "identity")
    assert told in done.out
    assert "swarmlet leave --force" in done.out


def test_a_manager_whose_state_differs_is_named(api, cli):
    """The leader compares them."""
    worker = swarm.node("wrk-1")
    api.on("GET /nodes", [worker | {"Status": worker["Status"] | {"Message": STATE_DIFFERS}}])
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster", "--only", "state")
    assert done.status == 1
    assert STATE_DIFFERS in done.out
    assert "swarmlet node demote wrk-1" in done.out
    assert "identity" not in cli("doctor", "--cluster").out


def test_a_program_that_lost_its_port_to_a_service_is_named(api, cli):
    """With the service; a warning, since it may be meant."""
    api.on(f"GET /swarmlet/nodes/{M}/swarmlet/host", shaped(HERE))
    api.on(f"GET /swarmlet/nodes/{W}/swarmlet/host", shaped(HERE))
    api.on("GET /swarmlet/network/check", report())
    lost = {"ServiceID": "s1", "Service": "git", "Conflict": "port 22/tcp is in use by sshd"}
    api.on("GET /swarmlet/port-conflicts", [lost])
    done = cli("doctor", "--cluster", "--only", "published-ports")
    assert done.status == 0
    assert "port 22/tcp is in use by sshd" in done.out
    assert "swarmlet.publish.override=true git" in done.out


def test_an_older_node_is_named_and_its_networks_are_looked_at(api, cli):
    api.on(f"GET /swarmlet/nodes/{M}/swarmlet/host", shaped(HERE))
    api.refuse(f"GET /swarmlet/nodes/{W}/swarmlet/host", 403, "managers may not ask this")
    api.on("GET /swarmlet/network/check", report())
    done = cli("doctor", "--cluster", "--format", "json")
    found = [json.loads(line) for line in done.out.splitlines()]
    of_node = {one["Check"]: one["Result"] for one in found if one["Where"] == "wrk-1"}
    assert (done.status, of_node["daemon"], of_node["names"]) == (0, "warning", "ok")
