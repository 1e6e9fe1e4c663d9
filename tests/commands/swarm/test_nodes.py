"""``node update``, ``promote``, ``demote``, ``drain``, ``rm``, ``ps`` and ``inspect``."""

import pytest
import trio
from swarmlet.cli.common import polling
from swarmlet.cli.node import change as node_change
from swarmlet.manager.role_changes import RoleChanger
from swarmlet.model.specs import Role

from tests.commands.outages import silence, take_down
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.laptop.connection import LOST
from tests.sim.cluster.users import service_spec


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=1)


@pytest.fixture
def update_route(cluster):
    return f"POST /nodes/{cluster.machines['n2'].node_id}/update"


def run_on_worker(cluster):
    """Start a service on n2 that may move to n1."""
    cluster.ok("node", "update", "--availability=pause", "n1")
    cluster.create(service_spec("web", "serves:1", UpdateConfig={"Order": "stop-first"}))
    cluster.ok("node", "activate", "n1")


def test_node_update_warns_of_a_label_without_effect(cli):
    result = cli("node", "update", "--label-add", "swarmlet.gpus=1", "n2")
    assert "swarmlet.gpus: has no effect on nodes" in result.err


def test_each_change_of_a_node_keeps_the_rest_of_its_spec(cluster):
    spec = cluster.get("/nodes/n2")["Spec"]
    for words, change in [
        ("update --label-add zone=a", {"Labels": {"zone": "a"}}),
        ("drain", {"Availability": "drain"}),
        ("promote", {"Role": "manager"}),
        ("update --availability pause", {"Availability": "pause"}),
    ]:
        cluster.ok("node", *words.split(), "n2")
        spec |= change
        assert cluster.get("/nodes/n2")["Spec"] == spec


def test_node_update_is_retried_after_a_version_conflict(cluster, update_route):
    """Heartbeats can change a node's version at any moment."""

    def label_first(_command, request):
        if repr(request) == update_route and not cluster.sent(update_route):
            node = cluster.get("/nodes/n2")
            spec = node["Spec"] | {"Labels": {"zone": "a"}}
            cluster.post(f"{request.path}?version={node['Version']['Index']}", spec)

    cluster.ok("node", "drain", "n2", on_request=label_first)
    assert len(cluster.sent(update_route)) == 2
    spec = cluster.get("/nodes/n2")["Spec"]
    assert (spec["Availability"], spec["Labels"]) == ("drain", {"zone": "a"})


def test_draining_a_drained_node_sends_no_update(cluster, update_route):
    cluster.ok("node", "drain", "n2")
    cluster.ok("node", "drain", "n2")
    assert len(cluster.sent(update_route)) == 1


def test_a_repeated_demotion_fails_until_the_first_is_complete(make_cluster, monkeypatch):
    cluster = make_cluster(managers=3)
    node_id = cluster.machines["n2"].node_id
    complete_demotion = RoleChanger.complete_demotion

    async def complete_late(self, node_id):
        await trio.sleep(0.1)  # an answer that n3 sent just before would still count for the quorum
        await complete_demotion(self, node_id)

    monkeypatch.setattr(RoleChanger, "complete_demotion", complete_late)
    first = cluster.start("node", "demote", "n2")
    while cluster.world.view.node(node_id).spec.role is Role.MANAGER:
        assert not first.has_ended, first.err
        cluster.sleep(0.001)
    cluster.machines["n3"].power_off()  # the demotion is accepted, but now the quorum needs n2
    for unfinished in (cluster.finish(first), cluster.run("node", "demote", "n2")):
        assert unfinished[:2] == (6, ""), unfinished.err
        assert "has not become a worker" in unfinished.err
    cluster.machines["n3"].power_on()
    cluster.ok("node", "demote", "n2")


def test_demote_does_not_claim_that_a_node_is_already_a_worker_if_the_reply_is_lost(
    cli, cluster, update_route
):
    assert "already a worker" in cli("node", "demote", "n2").out
    cluster.script(update_route, LOST)
    assert cli("node", "demote", "n2")[:2] == (6, "")


def managers(cluster):
    nodes = cluster.get("/nodes")
    return sorted(n["Description"]["Hostname"] for n in nodes if n["Spec"]["Role"] == "manager")


@pytest.mark.parametrize(
    ("on", "names", "kept"),
    [
        ("n1", "n1 n2", "n3"),
        ("n1", "self n2", "n3"),
        ("n2", "n2 n1", "n3"),
        ("n2", "n2 n3", "n1"),
    ],
)
def test_demote_takes_the_manager_that_answers_last(make_cluster, on, names, kept):
    cluster = make_cluster(managers=3)
    own, other = names.split()
    result = cluster.ok("node", "demote", own, other, on=on)
    assert result.out == f"Node {other} is now a worker.\nNode {own} is now a worker.\n"
    assert managers(cluster) == [kept]


def test_demote_takes_several_names_of_the_manager_that_answers(make_cluster):
    cluster = make_cluster(managers=3)
    node_id = cluster.machines["n1"].node_id
    result = cluster.ok("node", "demote", node_id[:8], "n1", "n2", "self", node_id, "n1")
    assert result.out.count("is now a worker") == 2
    assert result.out.count("was already a worker") == 4
    assert managers(cluster) == ["n3"]


def test_an_unknown_name_does_not_keep_demote_from_the_other_nodes(make_cluster):
    cluster = make_cluster(managers=3)
    result = cluster.run("node", "demote", "no-such", "n1", "n2")
    assert (result.status, managers(cluster)) == (1, ["n3"])
    assert "1 of 3 failed" in result.err


def test_demoting_all_managers_leaves_the_connected_one_as_the_last_manager(make_cluster):
    cluster = make_cluster(managers=3)
    result = cluster.run("node", "demote", "n1", "n2", "n3")
    assert (result.status, managers(cluster)) == (1, ["n1"])
    assert "the last manager" in result.err


def test_node_rm_continues_after_one_node_fails(cli, cluster):
    take_down(cluster, "n2")
    result = cli("node", "rm", "no-such", "n2")
    assert result[:2] == (1, "n2\n")
    assert "1 of 2 failed" in result.err
    assert len(cluster.get("/nodes")) == 1


def test_drain_can_wait_until_the_node_is_empty(cli, cluster):
    run_on_worker(cluster)
    engine = cluster.machines["n2"].engine
    engine.shutdown_seconds = (5, 5)
    engine.create_volume("data", {})
    cluster.create(writer_spec("db", "data", {"swarmlet.volumes.policy": "stay"}))
    result = cli("node", "drain", "--wait", "n2")
    counts = [line for line in result.err.splitlines() if "still running" in line]
    assert counts == ["n2: 2 tasks still running", "n2: 1 task still running"]
    assert result.out == "Node n2 is empty.\n"
    assert not cluster.machines["n2"].engine.running()


@pytest.mark.parametrize("options", [(), ("--timeout=30s",)])
def test_a_drain_waits_until_what_it_has_moved_serves(cli, cluster, options):
    """The image ``slow`` listens after 50 seconds."""
    cluster.ok("node", "update", "--availability=pause", "n1")
    check = ("--health-cmd=check", "--health-interval=1s", "--health-start-period=90s")
    cluster.ok("service", "create", "--name=db", *check, "slow:1")
    cluster.ok("node", "activate", "n1")
    result = cli("node", "drain", "--wait", *options, "n2")
    serves = any(task.serves for task in cluster.world.view.tasks())
    assert (result.status, serves) == ((9, False) if options else (0, True))
    assert "waiting until db.1 serves again" in result.err


def test_a_repeated_drain_waits_for_what_the_first_one_has_moved(cli, cluster):
    cluster.ok("node", "update", "--availability=pause", "n1")
    check = ("--health-cmd=check", "--health-interval=1s", "--health-start-period=90s")
    cluster.ok("service", "create", "--name=db", *check, "slow:1")
    cluster.ok("node", "activate", "n1")
    cluster.ok("node", "drain", "n2")
    cluster.sleep(20)
    assert cli("node", "drain", "--wait", "n2").status == 0
    assert any(task.serves for task in cluster.world.view.tasks())
    cluster.ok("service", "update", "--detach", "--force", "db")  # it no longer comes from n2
    cluster.sleep(20)
    assert "waiting" not in cli("node", "drain", "--wait", "n2").err


def test_a_drain_ends_if_somebody_activates_the_node_meanwhile(cli, cluster, monkeypatch):
    wait_until_drained = node_change.wait_until_drained

    def activate_first(app, name, limit):
        node_change.set_spec(app, name, "Availability", "active")
        wait_until_drained(app, name, limit)

    monkeypatch.setattr(node_change, "wait_until_drained", activate_first)
    result = cli("node", "drain", "--wait", "n2")
    assert (result.status, result.out) == (9, "")
    assert "n2 is no longer drained" in result.err


def test_a_drain_only_warns_of_a_replica_that_no_other_node_can_run(cli, cluster):
    cluster.ok("service", "create", "--name=db", "--constraint=node.hostname==n2", "serves:1")
    result = cli("node", "drain", "--wait", "n2")
    assert result.status == 0
    assert "db.1 runs nowhere now: no suitable node" in result.err


def test_a_drain_that_times_out_counts_the_tasks_that_are_left(cli, cluster):
    run_on_worker(cluster)
    take_down(cluster, "n2")
    result = cli("node", "drain", "--wait", "--timeout=1s", "n2")
    assert result.status == 9
    assert "error: n2 still runs 1 task" in result.err.splitlines()


def test_drain_does_not_wait_for_ever_for_a_node_that_is_down(cli, cluster, monkeypatch):
    monkeypatch.setattr(polling, "SILENCE", 2.0)
    run_on_worker(cluster)
    take_down(cluster, "n2")
    result = cli("node", "drain", "--wait", "n2")
    assert result.status == 9
    assert "n2 is drained, but it is down" in result.err


@pytest.mark.parametrize("is_older", [False, True], ids=["field", "text of 0.4"])
def test_drain_succeeds_when_the_node_has_left(cli, cluster, is_older):
    run_on_worker(cluster)
    cluster.ok("leave", on="n2")
    if is_older:
        status = {"State": "down", "Message": "the node shut down"}
        node = cluster.get("/nodes/n2") | {"Status": status}
        node["Spec"]["Availability"] = "drain"
        cluster.script(f"GET /nodes/{node['ID']}", (200, node))
    result = cli("node", "drain", "--wait", "n2")
    assert result[:2] == (0, "Node n2 is empty.\n")
    assert "n2 has left the cluster or shut down" in result.err


@pytest.mark.parametrize("availability", ["active", "drain"])
def test_drain_waits_for_copies_of_images_that_only_the_node_stores(
    cli, cluster, monkeypatch, availability
):
    """That none can be made is a failure only while another node may need the image."""
    monkeypatch.setattr("swarmlet.features.images.leader.LONG_POLL", 0.5)  # it must ask again
    silence(cluster, "n2")
    cluster.ok("node", "update", "--availability", availability, "n2")
    wait(push_to_store, cluster.machines["n1"], "app:1")
    result = cli("node", "drain", "--wait", "n1")
    assert "app:1, and no copy can be made" in result.err
    assert result.status == (9 if availability == "active" else 0)


def test_node_ps_defaults_to_the_daemons_node(cluster):
    run_on_worker(cluster)
    cluster.create(service_spec("api", "serves:1"))
    [row] = cluster.ok("node", "ps").out.splitlines()[1:]
    assert "api.1" in row


def test_node_inspect_pretty_prints_the_role(cli):
    assert "Role:          worker" in cli("node", "inspect", "--pretty", "n2").out
