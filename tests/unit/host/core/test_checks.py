"""From facts to verdicts: each thing that is wrong is named, with a way out."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.host.core.checks import (
    CHECKS,
    OK,
    PROBLEM,
    WARNING,
    CheckContext,
    HostCheckResult,
    blocking_problems,
    run_checks,
)
from swarmlet.host.core.facts import (
    DiskFacts,
    EngineFacts,
    HostFacts,
    MembershipFacts,
    PortFacts,
    ReachFacts,
)
from swarmlet.host.repair import FIXES
from swarmlet.model.diagnostics import FirewallBlock, TrafficKind
from swarmlet.model.encryption import Encryption
from swarmlet.model.paths import BOTH_BEHIND_NAT
from swarmlet.runtime.clock import SECOND, Instant

DAY = 86_400 * SECOND
NOW = Instant(1_000 * DAY)
GIB = 1024**3

#: A machine with which all is well, before it is a node.
WELL = HostFacts(
    hostname="m1",
    kernel="6.1.0",
    cgroups=2,
    engine=EngineFacts(version="28.2.2", api="1.50", swarm="inactive", root_dir="/var/lib/docker"),
    refused={},
    ip_forward=True,
    clock_synchronized=True,
    disks=(DiskFacts(path="/var/lib/swarmlet", free=50 * GIB),),
    memory=8 * GIB,
    memory_free=4 * GIB,
    subnets=("192.0.2.0/24",),
    daemon="1.0",
)
MANAGER = MembershipFacts(
    state="active",
    address="10.0.0.3:2377",
    issued=Instant(990 * DAY),
    expires=Instant(1080 * DAY),
    managers=3,
    reachable=3,
    nodes=5,
    has_leader=True,
)


def judged(facts: HostFacts) -> dict[str, HostCheckResult]:
    return {one.check: one for one in run_checks(CheckContext(facts, NOW, "1.0"))}


def troubles(facts: HostFacts) -> dict[str, str]:
    return {name: one.result for name, one in judged(facts).items() if one.result != OK}


def test_of_a_machine_that_is_well_each_check_says_what_it_found():
    found = judged(replace(WELL, member=MANAGER))
    assert set(found) == CHECKS.keys() - {"root", "roles", "peers", "encryption", "ipv6-clients"}
    assert {one.result for one in found.values()} == {OK}
    assert not [one for one in found.values() if one.fix or not one.detail]
    assert found["certificate"].detail.startswith("it is valid for another 80 days")


@pytest.mark.parametrize(
    ("check", "result", "change"),
    [
        ("root", WARNING, {"root": False}),
        ("volume-tools", WARNING, {"missing": ("restic",)}),
        ("kernel", PROBLEM, {"cgroups": 0}),
        ("kernel", WARNING, {"limits_memory": False}),
        ("programs", PROBLEM, {"missing": ("nft",), "refused": None}),
        ("programs", WARNING, {"missing": ("iptables",)}),
        ("engine", PROBLEM, {"engine": EngineFacts(name="Podman", version="4.3.1", oldest="5.4")}),
        ("engine", PROBLEM, {"engine": EngineFacts(error="it is away", advice="start it")}),
        ("engine", PROBLEM, {"engine": EngineFacts(version="19.03", api="1.40")}),
        ("engine", WARNING, {"engine": EngineFacts(version="29", firewall="nftables")}),
        ("swarm-mode", PROBLEM, {"engine": EngineFacts(version="28", swarm="active")}),
        ("swarm-mode", PROBLEM, {"engine": EngineFacts(version="28", swarm="locked")}),
        ("nft", PROBLEM, {"refused": {"nft": "syntax error"}}),
        ("nft", WARNING, {"refused": {"log": "No such file or directory"}}),
        ("vxlan", PROBLEM, {"refused": {"vxlan": "Unknown device type"}}),
        ("bridge", PROBLEM, {"refused": {"bridge": "Unknown device type"}}),
        ("wireguard", WARNING, {"refused": {"wireguard": "no"}, "missing": ("wireguard-go",)}),
        ("control-port", PROBLEM, {"control_port": PortFacts(number=2377, taken_by="nginx")}),
        ("data-port", PROBLEM, {"data_port": PortFacts(number=4789, taken_by="vpn")}),
        ("firewall", PROBLEM, {"refusals": (FirewallBlock(chain="c", traffic=TrafficKind.VXLAN),)}),
        ("firewall", WARNING, {"suspects": ("ufw",)}),
        ("addresses", PROBLEM, {"taken_addresses": ("100.64.0.7",)}),
        ("addresses", WARNING, {"subnets": ("10.0.0.0/8",)}),
        ("ip-forward", WARNING, {"ip_forward": False}),
        ("ip-forward", PROBLEM, {"ip_forward": False, "member": MANAGER}),
        ("clock", WARNING, {"clock_synchronized": False}),
        ("disk", PROBLEM, {"disks": (DiskFacts(path="/", free=1000),)}),
        ("disk", PROBLEM, {"disks": (DiskFacts(path="/", free=50 * GIB, files=3),)}),
        ("disk", PROBLEM, {"disks": (DiskFacts(path="/", free=50 * GIB, read_only=True),)}),
        ("disk", WARNING, {"disks": (DiskFacts(path="/", free=GIB // 2),)}),
        ("memory", WARNING, {"memory_free": 1000}),
        ("daemon", WARNING, {"daemon": ""}),
        ("daemon", PROBLEM, {"daemon": "", "remains": True}),
        ("daemon", WARNING, {"daemon": "0.9"}),
        ("membership", PROBLEM, {"member": replace(MANAGER, error="there are two clusters")}),
        ("advertised", PROBLEM, {"member": replace(MANAGER, address_trouble="it moved")}),
        ("certificate", PROBLEM, {"member": replace(MANAGER, expires=NOW)}),
        ("certificate", WARNING, {"member": replace(MANAGER, issued=Instant(NOW + 1))}),
        (
            "certificate",
            WARNING,
            {"member": replace(MANAGER, authority_expires=Instant(NOW + 9 * DAY))},
        ),
        ("certificate", WARNING, {"member": replace(MANAGER, expires=Instant(NOW + DAY))}),
        ("autolock", PROBLEM, {"member": MembershipFacts(state="locked")}),
        ("managers", WARNING, {"member": replace(MANAGER, managers=4, reachable=4)}),
        ("managers", WARNING, {"member": replace(MANAGER, managers=1, reachable=1)}),
        ("quorum", WARNING, {"member": replace(MANAGER, reachable=2)}),
        ("quorum", WARNING, {"member": replace(MANAGER, missed=("m3 (10.0.0.3:2377)",))}),
        ("roles", WARNING, {"member": replace(MANAGER, changing_roles={"w1": "manager"})}),
        ("control-port", PROBLEM, {"member": replace(MANAGER, missed_at="10.0.0.3:2377")}),
        ("quorum", PROBLEM, {"member": replace(MANAGER, reachable=1)}),
        ("quorum", PROBLEM, {"member": replace(MANAGER, has_leader=False)}),
    ],
)
def test_what_is_wrong_is_named_and_nothing_else(check, result, change):
    facts = replace(WELL, **change)
    assert troubles(facts) == {check: result}
    assert judged(facts)[check].fix
    # Nothing is advised that the machine does not have: the service, Debian's package manager.
    other = judged(replace(facts, unit=False, packager="dnf"))[check].fix
    assert other
    assert not re.search("apt-get|(systemctl|journalctl)[^;]* swarmletd", other)


def test_an_engine_that_hangs_is_not_to_be_started():
    hanging = EngineFacts(error="it does not answer", advice="restart it", hangs=True)
    assert judged(replace(WELL, engine=hanging))["engine"].fix == "restart it"


def test_every_full_disk_is_named():
    """The engine's and swarmlet's may be two: room on the one is no help to the other."""
    disks = (
        DiskFacts(path="/var/lib/swarmlet", free=1000),
        DiskFacts(path="/var/lib/docker", free=0),
    )
    found = judged(replace(WELL, disks=disks))["disk"].detail
    assert "/var/lib/swarmlet is full" in found
    assert "/var/lib/docker is full" in found


def test_what_was_not_looked_at_is_no_finding():
    assert set(judged(HostFacts(kernel="6.1", cgroups=1))) == {
        *("kernel", "programs", "control-port", "data-port", "addresses"),
    }


def test_nobody_is_told_to_leave_for_an_expired_certificate():
    """On a manager that would end the cluster."""
    for member in (MANAGER, MembershipFacts(state="locked"), MembershipFacts(state="active")):
        expired = replace(member, expires=NOW)
        found = judged(replace(WELL, member=expired))["certificate"]
        assert found.result == PROBLEM
        assert "leave" not in found.fix


def test_a_worker_that_reaches_no_leader_is_told_where_it_looks():
    lost = MembershipFacts(state="active", seeks_leader_at=("10.0.0.1:2377", "10.0.0.2:2377"))
    found = judged(replace(WELL, member=lost))["membership"]
    assert found.result == PROBLEM
    assert "10.0.0.1:2377, 10.0.0.2:2377" in found.detail
    assert "managers = " in found.fix


def test_each_incomplete_change_of_role_is_named_with_its_direction():
    member = replace(MANAGER, changing_roles={"w1": "manager", "m3": "worker"})
    assert judged(replace(WELL, member=member))["roles"].detail == (
        "m3 was demoted but is still a manager; w1 was promoted but does not vote"
    )


def test_logs_that_were_set_aside_are_named_and_are_no_problem():
    member = MembershipFacts(state="active", set_aside=("/var/lib/swarmlet/set-aside/1",))
    found = judged(replace(WELL, member=member))["membership"]
    assert found.result == OK
    assert "/var/lib/swarmlet/set-aside/1" in found.detail


def test_a_lone_node_needs_no_second_manager():
    assert not troubles(replace(WELL, member=replace(MANAGER, managers=1, reachable=1, nodes=1)))


def test_ports_of_a_node_are_its_own():
    facts = replace(WELL, member=MANAGER, control_port=PortFacts(number=2399, taken_by="swarmletd"))
    assert judged(facts)["control-port"].detail == "this node uses 2399/tcp"


def test_only_what_no_cluster_can_live_with_keeps_a_machine_out():
    assert blocking_problems(WELL) == []
    poor = replace(WELL, clock_synchronized=False, ip_forward=False, memory_free=1, daemon="0.1")
    assert blocking_problems(poor) == []
    broken = replace(WELL, refused={"vxlan": "no", "wireguard": "no"}, missing=("ip",))
    assert [one.check for one in blocking_problems(broken)] == ["programs", "vxlan"]


def test_a_firewall_is_opened_in_its_own_words():
    fix = judged(replace(WELL, suspects=("ufw",)))["firewall"].fix
    assert fix == "sudo ufw allow 2377/tcp && sudo ufw allow 4789/udp"
    refusals = (
        FirewallBlock(chain="nft table inet firewalld, chain x", traffic=TrafficKind.CONTROL),
    )
    fix = judged(replace(WELL, refusals=refusals))["firewall"].fix
    assert fix.startswith("sudo firewall-cmd --permanent --add-port=2377/tcp && ")
    assert "--zone=trusted" in fix


def test_what_a_fix_promises_can_be_mended():
    poor = replace(WELL, clock_synchronized=False, ip_forward=False, daemon="")
    promised = [one.fix.split()[-1] for one in judged(poor).values() if "--fix" in one.fix]
    assert promised == ["ip-forward", "clock", "daemon"]
    assert set(promised) <= FIXES.keys() <= CHECKS.keys()


REACHED = ReachFacts(tried_at="10.0.0.3:2377", reached=True, peers=2, answering=2)


@pytest.mark.parametrize(
    ("reach", "suspects", "expected"),
    [
        (REACHED, ("ufw",), {}),
        (ReachFacts(), ("ufw",), {"firewall": WARNING}),
        (ReachFacts(peers=2), (), {"advertised": WARNING}),
        (replace(REACHED, reached=False), (), {"firewall": WARNING, "advertised": PROBLEM}),
        (replace(REACHED, silent=("w1",)), ("ufw",), {"firewall": WARNING, "peers": PROBLEM}),
        (replace(REACHED, obstacles={"w1": BOTH_BEHIND_NAT}), (), {"peers": WARNING}),
        (replace(REACHED, obstacles={"w1": "w1 has no WireGuard"}), (), {"peers": PROBLEM}),
        (replace(REACHED, public=("w1",)), (), {"encryption": WARNING}),
        (replace(REACHED, encryption=Encryption.SEND), (), {"encryption": WARNING}),
    ],
)
def test_a_member_is_called_reachable_only_by_probes(reach, suspects, expected):
    assert troubles(replace(WELL, member=MANAGER, reach=reach, suspects=suspects)) == expected


def test_a_private_node_that_a_public_one_does_not_answer_is_told_of_its_address():
    reach = replace(REACHED, data_address="172.31.0.11", silent=("m1",), public=("m1",))
    assert "--advertise-addr" in judged(replace(WELL, member=MANAGER, reach=reach))["peers"].fix


@pytest.mark.parametrize(("field", "result"), [("not_ready", "warning"), ("outdated", "problem")])
def test_encryption_is_not_ok_beside_a_node_that_may_not_follow_it(field, result):
    reach = ReachFacts(encryption=Encryption.ON, **{field: ("w2",)})
    verdict = judged(replace(WELL, member=MANAGER, reach=reach))["encryption"]
    assert verdict.result == result
    assert "w2" in verdict.detail


def test_with_encryption_a_firewall_is_to_open_the_ports_of_tunnels():
    reach = ReachFacts(encryption=Encryption.ON)
    fix = judged(replace(WELL, member=MANAGER, reach=reach, suspects=("ufw",)))["firewall"].fix
    assert "4793/udp" in fix
    assert "4794/udp" in fix
    assert "4789" not in fix


@pytest.mark.parametrize(("table", "result"), [("inet firewalld", PROBLEM), ("ip filter", OK)])
def test_probes_that_pass_do_not_excuse_a_firewall_that_refuses_tasks(table, result):
    """But for iptables, which the node opens itself."""
    refusal = FirewallBlock(chain=f"nft table {table}, chain x", traffic=TrafficKind.TASKS)
    found = judged(replace(WELL, member=MANAGER, reach=REACHED, refusals=(refusal,)))["firewall"]
    assert found.result == result
    assert ("--zone=trusted" in found.fix) == (result == PROBLEM)


def test_an_address_that_nobody_could_try_is_not_called_reached():
    assert "not tried" in judged(replace(WELL, member=MANAGER))["advertised"].detail


def test_ipv6_clients_that_pass_the_operators_rules_are_warned_of():
    found = judged(replace(WELL, past_firewall=("db",)))["ipv6-clients"]
    assert (found.result, found.detail[-5:]) == (WARNING, "of db")
    assert "swarmlet.publish.allow" in found.fix
    assert "swarmlet.publish.ipv6=false" in found.fix


def test_a_node_that_is_no_router_says_so():
    assert "containers only" in judged(replace(WELL, blocks_transit=True))["ip-forward"].detail
