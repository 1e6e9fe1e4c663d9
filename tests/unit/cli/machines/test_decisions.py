"""The decisions of ``setup`` and ``upgrade``: addresses, roles, refusals and order."""

import pytest
from swarmlet.cli.machines.core import network, plan
from swarmlet.cli.machines.core.facts import NodeFacts, SystemFacts, parse_system_facts
from swarmlet.cli.machines.core.network import FailedProbe
from swarmlet.cli.machines.core.plan import ClusterNode, ClusterPorts
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.host.core.checks import PROBLEM, HostCheckResult


def _candidates(*devices: str, chosen: str = "", public: bool = False) -> dict[str, list[str]]:
    """The candidates of two machines; {} in an address is the number of the machine."""
    addresses = {
        name: parse_system_facts("\n".join(f"address={d.format(n)}" for d in devices)).addresses
        for n, name in enumerate("ab", 1)
    }
    return network.candidate_addresses(addresses, chosen, allows_public=public)


def _failing(*checks: str, **facts) -> NodeFacts:
    return NodeFacts(checks=tuple(HostCheckResult(name, PROBLEM) for name in checks), **facts)


@pytest.mark.parametrize(
    ("devices", "best"),
    [
        (["eth0 203.0.113.{}/24", "docker0 172.17.0.1/16", "eth1 10.0.0.{}/32"], "10.0.0.1"),
        (["eth0 203.0.113.{}/20", "eth0 10.10.0.{}/16", "eth1 10.116.0.{}/20"], "10.116.0.1"),
        (["eth0 10.{}.0.1/24", "eth1 192.168.56.{}/24"], "192.168.56.1"),
        (["wg0 10.0.0.{}/24", "eth1 10.9.0.{}/24"], "10.9.0.1"),
        (["eth0 203.0.113.{}/24", "tailscale0 100.100.0.{}/32"], "100.100.0.1"),
    ],
)
def test_shared_private_network_comes_first(devices, best):
    assert _candidates(*devices)["a"][0] == best


@pytest.mark.parametrize("chosen", ["eth2", "10.9.0.0/16"])
def test_network_is_chosen_by_device_or_subnet(chosen):
    candidates = _candidates("eth1 10.0.0.{}/24", "eth2 10.9.0.{}/24", chosen=chosen)
    assert candidates == {"a": ["10.9.0.1"], "b": ["10.9.0.2"]}


def test_public_addresses_need_encryption():
    with pytest.raises(FailedPrecondition, match="no common private network"):
        _candidates("eth0 203.0.113.{}/24")
    assert _candidates("eth0 203.0.113.{}/24", public=True)["b"] == ["203.0.113.2"]


def test_address_that_others_do_not_reach_is_passed_over():
    failures = {"a": [FailedProbe("b", "10.0.2.15", "2377/tcp")]}
    chosen = network.choose_addresses({"a": ["10.0.2.15", "192.168.56.1"]}, failures, {})
    assert chosen == {"a": "192.168.56.1"}
    with pytest.raises(FailedPrecondition, match=r"b cannot reach a at 10\.0\.2\.15, 2377/tcp"):
        network.choose_addresses({"a": ["10.0.2.15"]}, failures, {})


def test_the_error_for_a_closed_port_gives_each_firewalls_command_to_open_it():
    failures = {"a": [FailedProbe("b", "10.0.0.1", "4793/udp")]}
    firewalls = {"a": ("ufw",), "b": (), "c": ("ufw",)}
    with pytest.raises(FailedPrecondition) as refusal:
        network.choose_addresses({"a": ["10.0.0.1"]}, failures, firewalls)
    assert refusal.value.advice.endswith("For ufw on a, c: sudo ufw allow 4793/udp")


@pytest.mark.parametrize(
    ("managers", "nodes", "new", "wanted", "expected"),
    [
        *[(0, 0, new, None, count) for new, count in {1: 1, 2: 1, 3: 3, 7: 3, 8: 5}.items()],
        (1, 1, 2, None, 2),
        (2, 2, 3, None, 1),
        (1, 2, 1, None, 0),
        (3, 3, 1, None, 0),
        (0, 0, 3, 2, 2),
    ],
)
def test_number_of_managers_is_odd_unless_the_user_chooses(managers, nodes, new, wanted, expected):
    count = plan.count_new_managers(managers=managers, nodes=nodes, new=new, wanted=wanted)
    assert count == expected


def test_equal_host_names_and_shared_disks_are_refused():
    machines = {name: SystemFacts("debian", identity=name, disk="one") for name in "ab"}
    with pytest.raises(FailedPrecondition, match="same host name"):
        plan.check_distinct(machines)
    with pytest.raises(FailedPrecondition, match="share their /var/lib"):
        plan.check_own_disks(machines)


def test_a_member_of_another_cluster_or_a_duplicate_host_name_cannot_join():
    nodes = [ClusterNode("1", "a")]
    plan.check_joinable("a", "a", NodeFacts(is_member=True, node_id="1"), nodes)
    with pytest.raises(FailedPrecondition, match="another cluster") as refusal:
        plan.check_joinable("b", "b", NodeFacts(is_member=True, node_id="2"), nodes)
    assert "swarmlet -H 'ssh://b' leave --force" in refusal.value.advice
    with pytest.raises(FailedPrecondition, match="like the node 1"):
        plan.check_joinable("b", "a", NodeFacts(), nodes)


def test_machine_of_a_swarm_needs_other_ports():
    facts = _failing("swarm-mode", "data-port", is_in_swarm=True)
    assert plan.obstacles(facts, has_packages=True) == []
    plan.check_ports_beside_swarm("a", facts, plan.BESIDE_SWARM, exists=False)
    with pytest.raises(FailedPrecondition, match="in a Docker Swarm"):
        plan.check_ports_beside_swarm("a", facts, ClusterPorts(), exists=False)


def test_missing_software_does_not_block_setup_but_other_problems_do():
    empty = _failing("programs", "engine", "daemon", has_engine=False)
    assert plan.obstacles(empty, has_packages=False) == []
    assert len(plan.obstacles(empty, has_packages=True)) == 2
    for facts in (_failing("engine"), _failing("daemon", has_state=True), _failing("firewall")):
        assert plan.obstacles(facts, has_packages=False) == facts.problems


def test_versions_are_compared_as_numbers():
    assert plan.is_newer("0.10.0", "0.9.1")
    assert not plan.is_newer("0.3.0", "0.3.0")


def test_workers_are_upgraded_first_and_the_leader_last():
    leader = ClusterNode("1", "a", manager_address="a:2377", is_leader=True)
    manager, worker = ClusterNode("2", "b", manager_address="b:2377"), ClusterNode("3", "c")
    assert plan.upgrade_order([leader, manager, worker]) == [worker, manager, leader]


@pytest.mark.parametrize(
    ("count", "down", "is_refused"),
    [(1, 0, False), (3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True)],
)
def test_manager_is_not_restarted_if_the_quorum_needs_it(count, down, is_refused):
    nodes = [
        ClusterNode(str(n), str(n), manager_address="m", is_reachable=n >= down)
        for n in range(count)
    ]
    plan.check_quorum_without(ClusterNode("w", "w"), nodes)
    if is_refused:
        with pytest.raises(FailedPrecondition, match="lose its quorum"):
            plan.check_quorum_without(nodes[-1], nodes)
    else:
        plan.check_quorum_without(nodes[-1], nodes)


def test_an_upgrade_stops_for_new_problems_and_for_failed_essential_checks():
    problems = plan.upgrade_problems(_failing("peers", "firewall", "engine"), {"peers", "engine"})
    assert [problem.check for problem in problems] == ["firewall", "engine"]


def test_an_id_prefix_selects_the_node_to_replace_only_if_it_is_unique():
    lost = [ClusterNode(f"id-{name}-0", name, is_ready=False) for name in ("w1", "w2")]
    assert plan.find_replaced("id-w2", NodeFacts(), lost) == lost[1]
    with pytest.raises(NotFound, match="2 nodes have the name id-w"):
        plan.find_replaced("id-w", NodeFacts(), lost)
