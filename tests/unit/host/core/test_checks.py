"""The host checks turn facts into results, and each problem comes with a fix."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.host.core.checks import (
    CHECKS,
    NOTE,
    OK,
    PROBLEM,
    WARNING,
    CheckContext,
    HostCheckResult,
    blocking_problems,
    run_checks,
)
from swarmlet.host.repair import FIXES
from swarmlet.model.api.host_facts import (
    DiskFacts,
    EngineFacts,
    HostFacts,
    LegoFacts,
    MembershipFacts,
    PortFacts,
    ReachFacts,
    TaskCapFacts,
)
from swarmlet.model.diagnostics import FirewallBlock, TrafficKind
from swarmlet.model.encryption import Encryption
from swarmlet.model.paths import ObstacleKind
from swarmlet.runtime.clock import SECOND, Instant

DAY = 86_400 * SECOND
NOW = Instant(1_000 * DAY)
GIB = 1024**3

#: A healthy machine that is not a node yet.
WITH_NFTABLES = EngineFacts(version="29", firewall="nftables")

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


def results_of(facts: HostFacts) -> dict[str, HostCheckResult]:
    return {outcome.check: outcome for outcome in run_checks(CheckContext(facts, NOW, "1.0"))}


def failures_of(facts: HostFacts) -> dict[str, str]:
    return {
        name: outcome.result for name, outcome in results_of(facts).items() if outcome.result != OK
    }


def test_only_a_manager_of_a_cluster_with_the_dns_challenge_needs_lego():
    facts = replace(WELL, member=MANAGER, missing=("lego",))
    assert failures_of(facts) == {}
    assert failures_of(replace(facts, member=replace(MANAGER, needs_lego=True))) == {
        "lego": PROBLEM
    }


def test_doctor_judges_lego_by_a_test_run_and_not_by_whether_it_is_installed():
    facts = replace(WELL, member=replace(MANAGER, needs_lego=True))
    by_image = {"a.test": LegoFacts(summary="orders use an image")}
    assert failures_of(replace(facts, missing=("lego",), lego=by_image)) == {}
    one_fails = by_image | {"b.test": LegoFacts(fails=True)}
    assert failures_of(replace(facts, lego=one_fails)) == {"lego": PROBLEM}
    assert "a.test" not in results_of(replace(facts, lego=one_fails))["lego"].detail


def test_on_a_healthy_machine_every_check_is_ok_and_has_a_detail():
    results = results_of(replace(WELL, member=replace(MANAGER, needs_lego=True)))
    silent = {"root", "roles", "peers", "encryption", "ipv6-clients", "ssh-port", "task-cap"}
    assert set(results) == CHECKS.keys() - silent
    assert {outcome.result for outcome in results.values()} == {OK}
    assert not [outcome for outcome in results.values() if outcome.fix or not outcome.detail]
    assert results["certificate"].detail.startswith("it is valid for another 80 days")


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
        ("swarm-mode", WARNING, {"engine": EngineFacts(version="28", swarm="active")}),
        ("swarm-mode", WARNING, {"engine": EngineFacts(version="28", swarm="locked")}),
        ("nft", PROBLEM, {"refused": {"nft": "syntax error"}}),
        ("nft", WARNING, {"refused": {"log": "No such file or directory"}}),
        ("vxlan", PROBLEM, {"refused": {"vxlan": "Unknown device type"}}),
        ("bridge", PROBLEM, {"refused": {"bridge": "Unknown device type"}}),
        ("wireguard", WARNING, {"refused": {"wireguard": "no"}, "missing": ("wireguard-go",)}),
        ("control-port", PROBLEM, {"control_port": PortFacts(number=2377, taken_by="nginx")}),
        ("data-port", PROBLEM, {"data_port": PortFacts(number=4789, taken_by="vpn")}),
        ("firewall", PROBLEM, {"refusals": (FirewallBlock(chain="c", traffic=TrafficKind.VXLAN),)}),
        ("firewall", WARNING, {"suspects": ("ufw",)}),
        ("addresses", PROBLEM, {"subnets": ("100.64.0.0/16",)}),
        ("addresses", NOTE, {"subnets": ("100.64.0.0/10",)}),
        ("addresses", PROBLEM, {"taken_addresses": ("100.64.0.7",)}),
        ("addresses", WARNING, {"subnets": ("10.0.0.0/8",)}),
        ("ip-forward", WARNING, {"ip_forward": False}),
        ("ip-forward", WARNING, {"engine": WITH_NFTABLES, "forwards_at_boot": False}),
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
        ("managers", NOTE, {"member": replace(MANAGER, managers=4, reachable=4)}),
        ("managers", NOTE, {"member": replace(MANAGER, managers=1, reachable=1)}),
        ("quorum", WARNING, {"member": replace(MANAGER, reachable=2)}),
        ("quorum", WARNING, {"member": replace(MANAGER, missed=("m3 (10.0.0.3:2377)",))}),
        ("roles", NOTE, {"member": replace(MANAGER, changing_roles={"w1": "manager"})}),
        ("control-port", PROBLEM, {"member": replace(MANAGER, missed_at="10.0.0.3:2377")}),
        ("quorum", PROBLEM, {"member": replace(MANAGER, reachable=1)}),
        ("quorum", PROBLEM, {"member": replace(MANAGER, has_leader=False)}),
    ],
)
def test_each_host_fault_fails_only_its_own_check_and_has_a_fix(check, result, change):
    facts = replace(WELL, **change)
    assert failures_of(facts) == {check: result}
    assert results_of(facts)[check].fix
    # The advice names no systemd unit or package manager that the machine lacks.
    other = results_of(replace(facts, unit=False, packager="dnf"))[check].fix
    assert other
    assert not re.search("apt-get|(systemctl|journalctl)[^;]* swarmletd", other)


def test_the_fix_for_a_hung_engine_does_not_suggest_starting_it():
    hanging = EngineFacts(error="it does not answer", advice="restart it", hangs=True)
    assert results_of(replace(WELL, engine=hanging))["engine"].fix == "restart it"


def test_every_full_disk_is_named():
    """The engine and swarmlet may use different disks, and both need room."""
    disks = (
        DiskFacts(path="/var/lib/swarmlet", free=1000),
        DiskFacts(path="/var/lib/docker", free=0),
    )
    detail = results_of(replace(WELL, disks=disks))["disk"].detail
    assert "/var/lib/swarmlet is full" in detail
    assert "/var/lib/docker is full" in detail


def test_checks_whose_facts_were_not_probed_are_skipped():
    assert set(results_of(HostFacts(kernel="6.1", cgroups=1))) == {
        *("kernel", "programs", "control-port", "data-port", "addresses"),
    }


def test_the_fix_for_an_expired_certificate_never_suggests_leaving():
    """If a manager left, that would end the cluster."""
    for member in (MANAGER, MembershipFacts(state="locked"), MembershipFacts(state="active")):
        expired = replace(member, expires=NOW)
        outcome = results_of(replace(WELL, member=expired))["certificate"]
        assert outcome.result == PROBLEM
        assert "leave" not in outcome.fix


def test_a_worker_without_a_leader_lists_the_addresses_that_it_tries():
    lost = MembershipFacts(state="active", seeks_leader_at=("10.0.0.1:2377", "10.0.0.2:2377"))
    outcome = results_of(replace(WELL, member=lost))["membership"]
    assert outcome.result == PROBLEM
    assert "10.0.0.1:2377, 10.0.0.2:2377" in outcome.detail
    assert "managers = " in outcome.fix


def test_unfinished_promotions_and_demotions_are_reported():
    member = replace(MANAGER, changing_roles={"w1": "manager", "m3": "worker"})
    assert results_of(replace(WELL, member=member))["roles"].detail == (
        "m3 was demoted but is still a manager; w1 was promoted but does not vote"
    )


def test_doctor_names_port_2377_only_as_the_default_when_a_promotion_is_stuck():
    member = replace(MANAGER, changing_roles={"w1": "manager"})
    assert "(2377/tcp by default)" in results_of(replace(WELL, member=member))["roles"].fix


def test_archived_raft_logs_are_mentioned_without_failing_the_membership_check():
    member = MembershipFacts(state="active", set_aside=("/var/lib/swarmlet/set-aside/1",))
    outcome = results_of(replace(WELL, member=member))["membership"]
    assert outcome.result == OK
    assert "/var/lib/swarmlet/set-aside/1" in outcome.detail


def test_a_lone_node_needs_no_second_manager():
    assert not failures_of(replace(WELL, member=replace(MANAGER, managers=1, reachable=1, nodes=1)))


def test_a_members_own_control_port_is_no_conflict():
    facts = replace(WELL, member=MANAGER, control_port=PortFacts(number=2399, taken_by="swarmletd"))
    assert results_of(facts)["control-port"].detail == "this node uses 2399/tcp"


def test_only_required_checks_keep_a_machine_from_joining():
    assert blocking_problems(WELL) == []
    poor = replace(WELL, clock_synchronized=False, ip_forward=False, memory_free=1, daemon="0.1")
    assert blocking_problems(poor) == []
    broken = replace(WELL, refused={"vxlan": "no", "wireguard": "no"}, missing=("ip",))
    assert [outcome.check for outcome in blocking_problems(broken)] == ["programs", "vxlan"]


def test_the_firewall_fix_uses_the_commands_of_ufw_or_firewalld():
    fix = results_of(replace(WELL, suspects=("ufw",)))["firewall"].fix
    assert fix == "sudo ufw allow 2377/tcp && sudo ufw allow 4789/udp"
    refusals = (
        FirewallBlock(chain="nft table inet firewalld, chain x", traffic=TrafficKind.CONTROL),
    )
    fix = results_of(replace(WELL, refusals=refusals))["firewall"].fix
    assert fix.startswith("sudo firewall-cmd --permanent --add-port=2377/tcp && ")
    assert "--zone=trusted" in fix


def test_every_suggested_doctor_fix_exists():
    poor = replace(WELL, clock_synchronized=False, ip_forward=False, daemon="")
    promised = [
        outcome.fix.split()[-1] for outcome in results_of(poor).values() if "--fix" in outcome.fix
    ]
    assert promised == ["ip-forward", "clock", "daemon"]
    assert set(promised) <= FIXES.keys() <= CHECKS.keys()


REACHED = ReachFacts(tried_at="10.0.0.3:2377", reached=True, peers=2, answering=2)


def with_obstacle(text, kind):
    return replace(REACHED, obstacles={"w1": text}, obstacle_kinds={"w1": kind})


@pytest.mark.parametrize(
    ("reach", "suspects", "expected"),
    [
        (REACHED, ("ufw",), {}),
        (ReachFacts(), ("ufw",), {"firewall": WARNING}),
        (ReachFacts(peers=2), (), {"advertised": WARNING}),
        (replace(REACHED, reached=False), (), {"firewall": WARNING, "advertised": PROBLEM}),
        (replace(REACHED, silent=("w1",)), ("ufw",), {"firewall": WARNING, "peers": PROBLEM}),
        (with_obstacle("other words", ObstacleKind.BOTH_BEHIND_NAT), (), {"peers": WARNING}),
        (with_obstacle("both are behind NAT", ObstacleKind.NO_TUNNEL), (), {"peers": PROBLEM}),
        # Nodes of 0.4 send only the text.
        (replace(REACHED, obstacles={"w1": "both are behind NAT"}), (), {"peers": WARNING}),
        (replace(REACHED, obstacles={"w1": "w1 has no WireGuard"}), (), {"peers": PROBLEM}),
        (replace(REACHED, public=("w1",)), (), {"encryption": WARNING}),
        (replace(REACHED, encryption=Encryption.SEND), (), {"encryption": WARNING}),
    ],
)
def test_a_node_counts_as_reachable_only_if_connectivity_probes_succeeded(
    reach, suspects, expected
):
    assert failures_of(replace(WELL, member=MANAGER, reach=reach, suspects=suspects)) == expected


def test_a_private_node_with_a_silent_public_peer_is_advised_to_advertise_an_address():
    reach = replace(REACHED, data_address="172.31.0.11", silent=("m1",), public=("m1",))
    assert "--advertise-addr" in results_of(replace(WELL, member=MANAGER, reach=reach))["peers"].fix


@pytest.mark.parametrize(("field", "result"), [("not_ready", "warning"), ("outdated", "problem")])
def test_the_encryption_check_names_peers_that_may_send_unencrypted(field, result):
    reach = ReachFacts(encryption=Encryption.ON, **{field: ("w2",)})
    verdict = results_of(replace(WELL, member=MANAGER, reach=reach))["encryption"]
    assert verdict.result == result
    assert "w2" in verdict.detail


def test_with_encryption_the_firewall_fix_opens_the_tunnel_ports():
    reach = ReachFacts(encryption=Encryption.ON)
    fix = results_of(replace(WELL, member=MANAGER, reach=reach, suspects=("ufw",)))["firewall"].fix
    assert "4793/udp" in fix
    assert "4794/udp" in fix
    assert "4789" not in fix


def test_the_firewall_fix_opens_the_tunnel_ports_for_one_encrypted_network_too():
    reach = replace(REACHED, silent_tunnels=("w1",))
    fix = results_of(replace(WELL, member=MANAGER, reach=reach, suspects=("ufw",)))["firewall"].fix
    assert fix.endswith("sudo ufw allow 4793/udp && sudo ufw allow 4794/udp")


@pytest.mark.parametrize(("table", "result"), [("inet firewalld", PROBLEM), ("ip filter", OK)])
def test_a_firewall_that_blocks_containers_is_a_problem_even_if_probes_pass(table, result):
    """The exception is iptables, which the node opens itself."""
    refusal = FirewallBlock(chain=f"nft table {table}, chain x", traffic=TrafficKind.TASKS)
    outcome = results_of(replace(WELL, member=MANAGER, reach=REACHED, refusals=(refusal,)))[
        "firewall"
    ]
    assert outcome.result == result
    assert ("--zone=trusted" in outcome.fix) == (result == PROBLEM)


def test_an_advertised_address_that_no_peer_probed_is_reported_as_not_tried():
    assert "not tried" in results_of(replace(WELL, member=MANAGER))["advertised"].detail


def test_ipv6_clients_that_bypass_docker_user_rules_cause_a_warning():
    outcome = results_of(replace(WELL, past_firewall=("db",)))["ipv6-clients"]
    assert (outcome.result, outcome.detail[-5:]) == (WARNING, "of db")
    assert "swarmlet.publish.allow" in outcome.fix
    assert "swarmlet.publish.ipv6=false" in outcome.fix


def test_an_engine_with_rules_in_nftables_is_fine_unless_they_close_a_network():
    facts = replace(WELL, engine=WITH_NFTABLES)
    assert {results_of(facts)[name].result for name in ("engine", "ip-forward", "firewall")} == {OK}
    chain = "nft table ip docker-bridges, chain filter-FORWARD"
    closed = replace(facts, refusals=(FirewallBlock(chain=chain, traffic=TrafficKind.TASKS),))
    assert "docker network prune" in results_of(closed)["firewall"].fix


def test_the_ip_forward_check_mentions_that_only_containers_are_forwarded():
    assert "containers only" in results_of(replace(WELL, blocks_transit=True))["ip-forward"].detail


@pytest.mark.parametrize(
    ("cap", "result", "words"),
    [
        (TaskCapFacts(memory=1 << 30, processes=9), "ok", "at most 1GiB and 9 processes"),
        (TaskCapFacts(processes=9, obstacle="it is read-only"), "warning", "it is read-only"),
        (TaskCapFacts(memory=1, processes=9, outside=2), "warning", "2 of this node's containers"),
    ],
)
def test_the_cap_of_the_tasks_is_ok_only_if_it_holds_them_all(cap, result, words):
    outcome = results_of(replace(WELL, task_cap=cap))["task-cap"]
    assert outcome.result == result
    assert words in outcome.detail
