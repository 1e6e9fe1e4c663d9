"""Which machines ``setup --restore`` takes as survivors, and which it must not touch."""

from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import survivors
from swarmlet.cli.machines.core import plan
from swarmlet.cli.machines.core.facts import NodeFacts, SystemFacts
from swarmlet.host.core.checks import PROBLEM, HostCheckResult


class Host:
    def __init__(self, name, cluster="", *, fails="", version="0.5.0", **facts):
        self.name, self.url, self.system = name, f"ssh://{name}", SystemFacts(hostname=name)
        checks = (HostCheckResult(fails, PROBLEM, "", ""),) if fails else ()
        member = {"is_member": True, "node_id": f"id-{name}"} if cluster else {}
        fields = {"cluster_id": cluster, "checks": checks, "version": version} | member | facts
        self.node = NodeFacts(**fields)
        self.check = Mock()


def test_only_nodes_whose_cluster_has_lost_its_managers_count_as_survivors(cli):
    """``x`` and ``y`` are what an interrupted run has made."""
    alone, oldest = Host("b", "old", fails="membership"), Host("c", "old", version="0.1.0")
    hosts = [Host("x", "new", is_manager=True), Host("y", "new"), Host("z"), alone, oldest]
    assert survivors.find(cli.app(), hosts, is_rehearsal=False) == [alone, oldest]


@pytest.mark.parametrize(
    ("host", "is_rehearsal", "advice"),
    [
        (Host("b", "old"), False, "volume restore"),
        (Host("b", "old", fails="membership"), True, "only empty machines"),
        (Host("a", "old", fails="quorum", is_manager=True), False, "--force-new-cluster"),
    ],
)
def test_a_restore_refuses_a_machine_whose_cluster_may_still_be_working(
    cli, host, is_rehearsal, advice
):
    with pytest.raises(CliError) as refusal:
        survivors.find(cli.app(), [Host("x"), host], is_rehearsal=is_rehearsal)
    assert advice in refusal.value.advice


def test_a_restore_waits_for_a_just_started_daemon_to_notice_that_its_managers_are_lost(cli):
    host = Host("b", "old")
    answers = [host.node, host.node, Host("b", "old", fails="membership").node]
    host.check = lambda: setattr(host, "node", answers.pop(0))
    assert survivors.find(cli.app(), [host], is_rehearsal=False) == [host]


def test_a_restore_refuses_a_surviving_machine_of_another_cluster():
    survivors.require_of([Host("b", "old")], "old")
    with pytest.raises(CliError, match="another cluster"):
        survivors.require_of([Host("b", "staging")], "old")


def test_a_machine_whose_damaged_state_was_set_aside_still_counts_as_a_member():
    hosts = [Host("a", cluster_id="old", damaged_id="id-a"), Host("b", "old"), Host("x")]
    assert survivors.members(hosts) == {"old": {"id-a": "a", "id-b": "b"}}


@pytest.mark.parametrize(
    ("hostname", "node_id", "is_itself"),
    [("a", "1", True), ("a", "", True), ("a", "9", False), ("b", "2", False), ("b", "", False)],
)
def test_node_add_gives_up_only_the_state_of_the_node_that_it_replaces(
    hostname, node_id, is_itself
):
    nodes = [plan.ClusterNode("1", "a"), plan.ClusterNode("2", "b")]
    system, facts = SystemFacts(hostname=hostname), NodeFacts(node_id=node_id)
    assert plan.is_replaced_itself("a", system, facts, nodes) == is_itself
