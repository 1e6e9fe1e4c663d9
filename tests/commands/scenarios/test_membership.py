"""Nodes join, change their role, leave and are removed."""

from tests.commands.scenarios.nodes import (
    LEAVE_BY_FORCE,
    ask,
    boot,
    crash,
    daemon_stopped,
    info,
    join,
    join_token,
    listed_nodes,
    managers,
    power_off,
    refusal,
    wait_down,
    wait_new_leader,
    wait_ready,
    wait_removed,
)
from tests.commands.scenarios.services import (
    containers,
    create,
    running,
    service_names,
    wait_one_in_each_slot,
    wait_places,
)


def test_nodes_join_in_the_role_of_their_token(make_cluster):
    cluster = make_cluster(spare=2)
    join(cluster, "n2", "manager")
    join(cluster, "n3", "worker")
    wait_ready(cluster)
    for name in ("n1", "n2"):
        assert managers(cluster, name) == {"n1", "n2"}
        assert listed_nodes(cluster, name).keys() == {"n1", "n2", "n3"}
    assert info(cluster, "n2")["ControlAvailable"]
    assert not info(cluster, "n3")["ControlAvailable"]
    assert (
        "Worker nodes can't be used to view or modify cluster state"
        in ask(cluster, "n3", "GET", "/services").body
    )
    assert "Worker nodes can't be used" in refusal(cluster, "service", "ls", on="n3")


def test_joining_twice_is_refused_and_changes_nothing(make_cluster):
    cluster = make_cluster(workers=1)
    before = cluster.ok("node", "ls", "-q").out
    token = join_token(cluster)
    address = cluster.machines["n1"].address
    request = {"JoinToken": token, "RemoteAddrs": [address]}
    assert "already part of a swarm" in refusal(cluster, "join", "--token", token, address, on="n2")
    assert "already part of a swarm" in ask(cluster, "n2", "POST", "/swarm/join", request).body
    assert "already part of a swarm" in ask(cluster, "n1", "POST", "/swarm/init", {}).body
    assert cluster.ok("node", "ls", "-q").out == before


def test_each_wrong_token_and_a_wrong_address_have_a_clear_error(make_cluster):
    cluster = make_cluster(spare=1)
    rotated = join_token(cluster)
    cluster.ok("join-token", "--rotate", "worker")
    valid = join_token(cluster)
    manager = cluster.machines["n1"].address
    errors = set()
    for token, address, reason in (
        ("SWMTKN-1-abc", manager, "invalid join token"),
        (f"SWMTKN-1-{'1' * 50}-{'a' * 25}", manager, "belongs to another cluster"),
        (rotated, manager, "token"),
        (valid[:-25] + "a" * 25, manager, "token"),
        (valid, f"{manager}:9", "no manager answers"),
    ):
        error = refusal(cluster, "join", "--token", token, address, on="n2")
        assert reason in error
        errors.add(error.splitlines()[0])
        request = {"JoinToken": token, "RemoteAddrs": [address]}
        assert reason in ask(cluster, "n2", "POST", "/swarm/join", request).body
        assert info(cluster, "n2")["LocalNodeState"] == "inactive"
    assert len(errors) >= 4
    join(cluster, "n2")
    wait_ready(cluster)


def test_a_token_joins_only_its_own_cluster(make_cluster):
    cluster = make_cluster(workers=1, spare=1)
    cluster.ok("leave", on="n2")
    cluster.ok("init", on="n2")
    words = ("join", "--token", join_token(cluster, on="n2"), cluster.machines["n1"].address)
    assert "this join token belongs to another cluster" in refusal(cluster, *words, on="n3")
    join(cluster, "n3", via="n2")
    assert listed_nodes(cluster, "n2").keys() == {"n2", "n3"}


def test_a_leaving_worker_removes_its_containers_and_its_tasks_move(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "web", "--replicas=2")
    assert running(cluster, "web", "n2")
    cluster.ok("leave", on="n2")
    assert info(cluster, "n2")["LocalNodeState"] == "inactive"
    assert not containers(cluster, "web", "n2")
    wait_down(cluster, "n2")
    wait_places(cluster, "web", n1=2)
    cluster.ok("node", "rm", "n2")
    assert listed_nodes(cluster).keys() == {"n1"}


def test_a_manager_needs_force_to_leave_and_the_last_one_keeps_its_quorum(make_cluster):
    cluster = make_cluster(managers=3)
    assert "manager" in refusal(cluster, "leave", on="n2")
    assert "manager" in ask(cluster, "n2", "POST", "/swarm/leave").body
    assert managers(cluster) == {"n1", "n2", "n3"}
    for name in ("n2", "n3"):
        cluster.ok(*LEAVE_BY_FORCE, on=name)
        wait_down(cluster, name)
    assert managers(cluster) == {"n1"}
    cluster.ok("node", "rm", "n2", "n3")
    create(cluster, "web")


def test_the_cluster_keeps_working_after_its_leader_leaves_by_force(make_cluster):
    cluster = make_cluster(managers=3)
    cluster.ok(*LEAVE_BY_FORCE)
    wait_new_leader(cluster, "n1")
    create(cluster, "web", on="n2")
    assert managers(cluster) == {"n2", "n3"}


def test_promoted_workers_vote_and_serve_the_api_until_they_are_demoted(make_cluster):
    cluster = make_cluster(workers=2)
    cluster.ok("node", "promote", "n2", "n3")
    assert len(cluster.world.voters()) == 3
    assert managers(cluster, "n3") == {"n1", "n2", "n3"}
    create(cluster, "web", on="n3")
    assert service_names(cluster, "n2") == {"web"}
    cluster.ok("node", "demote", "n2", "n3")
    assert managers(cluster) == {"n1"}
    wait_ready(cluster)
    for name in ("n2", "n3"):
        assert not info(cluster, name)["ControlAvailable"]
        assert "Worker nodes" in refusal(cluster, "node", "ls", on=name)


def test_a_demoted_leader_gives_up_the_leadership_and_can_be_promoted_again(make_cluster):
    cluster = make_cluster(managers=3)
    cluster.ok("node", "demote", "n1")
    wait_new_leader(cluster, "n1")
    wait_ready(cluster)
    assert managers(cluster) == {"n2", "n3"}
    cluster.ok("node", "promote", "n1", on="n2")
    assert managers(cluster, "n1") == {"n1", "n2", "n3"}


def test_any_manager_can_transfer_the_leadership(make_cluster):
    cluster = make_cluster(managers=3)
    assert cluster.ok("node", "lead", "n2", on="n3").out == "Node n2 is the leader.\n"
    assert listed_nodes(cluster, "n3")["n2"]["ManagerStatus"]["Leader"]


def test_the_leader_can_be_demoted_leave_and_be_removed_without_pauses(make_cluster):
    cluster = make_cluster(managers=3)
    cluster.ok("node", "demote", "n1")
    cluster.ok("leave")
    wait_down(cluster, "n1")
    cluster.ok("node", "rm", "n1", on="n2")
    assert listed_nodes(cluster).keys() == {"n2", "n3"}


def test_the_last_manager_cannot_be_demoted(make_cluster):
    cluster = make_cluster(managers=2)
    cluster.ok("node", "demote", "n2")
    assert "last manager" in refusal(cluster, "node", "demote", "n1")
    assert "last manager" in update_node(cluster, listed_nodes(cluster)["n1"], Role="worker").body
    assert managers(cluster) == {"n1"}


def update_node(cluster, node: dict, **changes):
    path = f"/nodes/{node['ID']}/update?version={node['Version']['Index']}"
    return ask(cluster, "n1", "POST", path, node["Spec"] | changes)


def test_removing_a_ready_node_needs_force_and_stops_its_tasks(make_cluster):
    cluster = make_cluster(managers=2, workers=1)
    create(cluster, "web", "--replicas=3")
    assert running(cluster, "web", "n3")
    assert "is not down and can't be removed" in ask(cluster, "n1", "DELETE", "/nodes/n3").body
    assert "must be demoted" in ask(cluster, "n1", "DELETE", "/nodes/n2?force=1").body

    cluster.ok("node", "rm", "--force", "n3")
    assert listed_nodes(cluster).keys() == {"n1", "n2"}
    wait_removed(cluster, "n3")
    wait_one_in_each_slot(cluster, "web", 3)
    crash(cluster, "n3")
    wait_removed(cluster, "n3")

    cluster.ok("leave", on="n3")
    assert info(cluster, "n3")["LocalNodeState"] == "inactive"
    join(cluster, "n3")
    wait_ready(cluster)


def test_a_manager_removed_while_off_detects_its_removal_when_it_boots(make_cluster):
    cluster = make_cluster(managers=3)
    create(cluster, "web", "--replicas=3")
    assert running(cluster, "web", "n3")
    power_off(cluster, "n3")
    wait_down(cluster, "n3")
    cluster.ok("node", "demote", "n3")
    cluster.ok("node", "rm", "n3")
    boot(cluster, "n3")
    wait_removed(cluster, "n3")
    wait_one_in_each_slot(cluster, "web", 3)


def test_a_node_that_is_off_can_be_demoted_but_not_promoted(make_cluster):
    cluster = make_cluster(managers=3)
    power_off(cluster, "n3")
    wait_down(cluster, "n3")
    cluster.ok("node", "demote", "n3")
    assert "is down and cannot become a manager" in refusal(cluster, "node", "promote", "n3")
    assert managers(cluster) == {"n1", "n2"}
    boot(cluster, "n3")
    wait_ready(cluster)
    assert "Worker nodes" in refusal(cluster, "node", "ls", on="n3")
    cluster.ok("node", "promote", "n3")
    create(cluster, "web", on="n3")


def test_a_change_of_a_nodes_status_does_not_make_an_update_conflict(make_cluster):
    cluster = make_cluster(workers=1)
    power_off(cluster, "n2")
    wait_down(cluster, "n2")
    read_while_down = listed_nodes(cluster)["n2"]
    boot(cluster, "n2")
    wait_ready(cluster)
    assert update_node(cluster, read_while_down, Labels={"zone": "a"}).ok
    assert listed_nodes(cluster)["n2"]["Spec"]["Labels"] == {"zone": "a"}


def test_audit_names_a_node_that_does_not_answer_and_fails(make_cluster):
    cluster = make_cluster(workers=1)
    with daemon_stopped(cluster, "n2"):
        result = cluster.run("audit")
    assert result.status == 1
    assert "swarm.init" in result.out
    assert "n2: " in result.err
