"""Replacing, removing and adding a machine again."""

from unittest.mock import Mock

import pytest
from swarmlet.cli.common import polling
from swarmlet.cli.contexts import open_context_store
from swarmlet.cli.diagnostics import ChecksFailed
from swarmlet.cli.machines.machine import Machine
from swarmlet.cli.machines.traffic import TrafficCheck
from swarmlet.host.core.checks import PROBLEM, HostCheckResult
from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.outages import restart_daemon, take_down
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.laptop.command import KILLED
from tests.sim.cluster.users import service_spec

UNINSTALL = ("node", "rm", "--uninstall", "--yes")
REPLACE = ("node", "add", "--replace", "n3", "root@n4")
NO_ROUTE = (404, {"message": "page not found"})


@pytest.fixture(autouse=True)
def traffic_check(monkeypatch):
    """Replace the check that clients reach a new node, which would send real packets."""
    monkeypatch.setattr(TrafficCheck, "run", Mock(return_value=True))
    return TrafficCheck.run


@pytest.fixture
def make_encrypted(make_logins):
    """Without encryption, no machine is added to a cluster with public addresses."""

    def make(**options):
        cluster, logins = make_logins(**options)
        swarm = cluster.get("/swarm")
        swarm["Spec"]["Labels"]["swarmlet.network.encrypt"] = "true"
        cluster.post(f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])
        return cluster, logins

    return make


def names(cluster):
    return sorted(node["Description"]["Hostname"] for node in cluster.get("/nodes"))


def add_database(cluster, name, policy="move", **more):
    cluster.machines[name].engine.create_volume("data", {})
    cluster.create(writer_spec("db", "data", {"swarmlet.volumes.policy": policy}, **more))
    cluster.sleep(1.5)


def node_route(cluster, name, what):
    return f"GET /swarmlet/nodes/{cluster.machines[name].node_id}/{what}"


def test_rm_demotes_a_manager_only_if_it_is_down(make_logins):
    cluster, logins = make_logins(managers=3)
    assert logins.run("node", "rm", "--force", "n3").status
    assert cluster.get("/nodes/n3")["Spec"]["Role"] == "manager"
    take_down(cluster, "n3")
    assert "2 managers, of which none may fail" in cluster.ok("node", "rm", "n3").err
    assert names(cluster) == ["n1", "n2"]


def list_as_down(cluster, name):
    """Let commands see a manager as down while it still answers, as when its heartbeats end."""
    node = cluster.get(f"/nodes/{name}")
    node["Status"]["State"] = "down"
    cluster.script(f"GET /nodes/{name}", (200, node))


def test_rm_does_not_demote_the_only_manager_that_it_can_reach(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    take_down(cluster, "n4")
    list_as_down(cluster, "n1")
    result = cluster.run("node", "rm", "--force", "n1", "n4")
    assert result[:2] == (1, "n4\n")
    assert "only through n1" in result.err
    assert cluster.get("/nodes/n1")["Spec"]["Role"] == "manager"


@pytest.mark.parametrize(("second_host", "left"), [("n2", "n2 n3"), ("n4", "n1 n2 n3")])
def test_rm_turns_to_another_host_only_for_the_manager_that_answers(
    make_cluster, tmp_path, second_host, left
):
    cluster = make_cluster(managers=3, workers=1)
    cluster.env["XDG_CONFIG_HOME"] = str(tmp_path)
    hosts = [f"unix://{cluster.machines[name].socket}" for name in ("n1", second_host)]
    open_context_store(cluster.env).create("prod", hosts, "", {})
    take_down(cluster, "n4")
    list_as_down(cluster, "n1")
    cluster.run("--context", "prod", "node", "rm", "--force", "n1", "n4")
    assert names(cluster) == left.split()


@pytest.mark.parametrize("words", [("node", "rm", "n3"), (*UNINSTALL, "n3"), REPLACE])
def test_a_lost_node_with_the_only_data_needs_force(make_encrypted, words):
    cluster, logins = make_encrypted(managers=3, spare=1)
    add_database(cluster, "n3")
    lost = cluster.machines["n3"]
    cluster.ok("update", "--image-copies=1")
    wait(push_to_store, lost, "app:1")
    with cluster.world.isolated(lost):  # logins still reach it
        cluster.until(lambda: lost.node_id in cluster.world.view.down_nodes())
        refused = logins.run(*words)
        assert (refused.status, logins.steps) == (1, [])
        assert "n4" not in logins.copies
        assert "if the machine joins again, swarmlet volume ls" in refused.err
        forced = logins.run(*words, "--force")
    assert (forced.status, "n3" in names(cluster)) == (0, False)
    warnings = [line for line in forced.err.splitlines() if "leaves the cluster with it" in line]
    for data, warning in zip(("volume data", "app:1"), warnings, strict=True):
        assert data in refused.err
        assert data in warning


@pytest.mark.parametrize("data", ["volume data", "app:1"])
def test_a_lost_node_is_not_removed_while_it_has_the_only_copy_of_a_volume_or_an_image(
    make_encrypted, data
):
    cluster, logins = make_encrypted(workers=1, spare=1)
    lost = cluster.machines["n2"]
    if data == "app:1":
        cluster.ok("update", "--image-copies=1", "--image-worker-push=true")
        wait(push_to_store, lost, data)
    else:
        add_database(cluster, "n2")
    cluster.machines["n3"].hostname = "n2"
    with cluster.world.isolated(lost):
        cluster.until(cluster.world.view.down_nodes)
        for words in ("rm n2", "rm --uninstall --yes n2", "add --replace n2 root@n3"):
            refused = logins.run("node", *words.split())
            assert (refused.status, names(cluster)) == (1, ["n1", "n2"])
            assert data in refused.err
    assert "uninstall n2" not in logins.steps
    assert "n3" not in logins.copies


def test_forced_removal_does_not_warn_of_images_that_the_node_hands_over(make_logins):
    cluster, _ = make_logins(workers=1)
    cluster.ok("update", "--image-copies=1", "--image-worker-push=true")
    wait(push_to_store, cluster.machines["n2"], "app:1")
    assert cluster.get("/swarmlet/nodes/n2/image-losses")
    assert cluster.run("node", "rm", "--force", "n2") == (0, "n2\n", "")


def test_a_replacement_inherits_role_and_labels_although_each_step_is_interrupted(make_encrypted):
    cluster, logins = make_encrypted(managers=3, spare=1)
    cluster.ok("node", "update", "--label-add", "zone=c", "n3")
    take_down(cluster, "n3")
    cluster.machines["n4"].hostname = "n3"
    steps = ["/swarm/join n4", "label n4", "manager n4", "worker n3", "delete n3"]
    for step in steps:
        logins.kill_before(step)
        assert logins.run(*REPLACE).status == KILLED
    for _ in range(2):
        assert "3 managers, of which 1 may fail" in logins.run(*REPLACE).err
    assert logins.steps == steps
    successor = cluster.get("/nodes/n3")
    assert successor["ID"] == cluster.machines["n4"].node_id
    assert successor["Spec"]["Labels"] == {"zone": "c"}


def test_node_add_with_an_invalid_replace_option_changes_and_copies_nothing(make_encrypted):
    cluster, logins = make_encrypted(workers=2, spare=1)
    cluster.machines["n3"].hostname = "n2"
    restart_daemon(cluster, "n3")
    cluster.until(lambda: names(cluster) == ["n1", "n2", "n2"])
    for words, message in {
        "--replace=n1 root@n4": "the node n1 is not down",
        "--replace=no-such root@n4": "no nodes have the name no-such",
        "--replace=n2 root@n4": "2 nodes have the name",
        "--replace=n2 root@n4 root@other": "takes one machine",
        "--replace= root@n4": "needs a node",
        "--force root@n4": "--force needs it",
    }.items():
        assert message in logins.run("node", "add", *words.split()).err
    assert (logins.steps, logins.copies) == ([], [])


def test_node_add_refuses_unencrypted_public_traffic_and_a_taken_host_name_before_copying(
    make_logins,
):
    cluster, logins = make_logins(spare=1)
    assert "swarmlet update --encrypt" in logins.run("node", "add", "root@n2").err
    cluster.machines["n2"].hostname = "n1"
    assert "has the host name n1, like the node" in logins.run("node", "add", "root@n2").err
    assert logins.copies == []


def test_a_former_node_can_be_added_again(make_encrypted):
    cluster, logins = make_encrypted(workers=1)
    cluster.ok("node", "rm", "--force", "n2")
    assert "was removed from this cluster" in logins.run("node", "add", "root@n2").err
    assert logins.steps == ["/swarm/leave?force=1 n2", "/swarm/join n2"]
    assert names(cluster) == ["n1", "n2"]


@pytest.mark.parametrize("is_locked", [False, True])
def test_a_node_of_another_cluster_is_neither_added_nor_uninstalled(make_encrypted, is_locked):
    cluster, logins = make_encrypted(spare=1)
    cluster.ok("init", "--autolock", on="n2")
    if is_locked:
        restart_daemon(cluster, "n2")
    for words in (("node", "add"), UNINSTALL):
        assert "another cluster" in logins.run(*words, "root@n2").err
    assert logins.steps == []


def test_a_lost_node_is_not_removed_if_its_replacement_fails_the_traffic_check(
    make_encrypted, traffic_check
):
    cluster, logins = make_encrypted(workers=2, spare=1)
    take_down(cluster, "n3")
    traffic_check.side_effect = ChecksFailed("no answer")
    refused = logins.run(*REPLACE)
    assert (refused.status, "n3" in names(cluster)) == (1, True)
    assert "--skip-traffic-check" in refused.err
    skipped = logins.run(*REPLACE, "--skip-traffic-check")
    assert (skipped.status, "n3" in names(cluster)) == (0, False)
    assert "It was not checked that clients reach" in skipped.err


@pytest.mark.parametrize("name", ["n2", "root@n2"])
def test_a_repeated_uninstall_continues_after_an_interruption_at_each_step(make_logins, name):
    cluster, logins = make_logins(managers=2)
    steps = ["drain n2", "worker n2", "uninstall n2", "delete n2"]
    for step in steps:
        logins.kill_before(step)
        assert logins.run(*UNINSTALL, name).status == KILLED
    assert logins.run(*UNINSTALL, name).out == f"{name}\n"
    assert (list(dict.fromkeys(logins.steps)), names(cluster)) == (steps, ["n1"])


def test_uninstall_by_ssh_login_cleans_a_former_node_and_spares_a_node_with_its_name(make_logins):
    cluster, logins = make_logins(workers=2)
    cluster.ok("node", "rm", "--force", "n3")
    assert "node rm --uninstall USER@HOST" in logins.run(*UNINSTALL, "n3").err
    cluster.machines["n3"].hostname = "n2"
    for _ in ("with its old state", "without any"):
        assert logins.run(*UNINSTALL, "root@n3").status == 0
    assert (logins.steps, names(cluster)) == (["uninstall n3"] * 2, ["n1", "n2"])


def test_uninstall_says_that_a_deployers_tasks_need_the_last_worker(make_logins):
    cluster, logins = make_logins(workers=1)
    cluster.ok("client", "create", "bob", "--role=deployer", "--stack=shop")
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    create = ("service", "create", "--name=shop_web", "--label=com.docker.stack.namespace=shop")
    cluster.ok(*create, "serves:1", caller=bob)
    refused = logins.run(*UNINSTALL, "n2")
    assert (refused.status, "volume" in refused.err) == (1, False)
    assert "swarmlet grant add shop --managers" in refused.err
    cluster.ok("grant", "add", "shop", "--managers")
    assert logins.run(*UNINSTALL, "n2").status == 0
    cluster.until(cluster.machines["n1"].engine.running)


def test_uninstall_moves_the_volume_of_a_service_without_settings(make_logins):
    cluster, logins = make_logins(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    cluster.ok("service", "create", "--name=db", "--mount=source=data,target=/data", "writes:1")
    cluster.ok("node", "activate", "n1")
    result = logins.run(*UNINSTALL, "n2")
    assert (result.status, names(cluster)) == (0, ["n1"]), result.err
    assert "interrupts db, while its data moves" in result.err
    assert cluster.world.view.volumes.get("data").primary == cluster.machines["n1"].node_id


@pytest.mark.parametrize(("change", "is_left"), [("rm db", True), ("scale db=0", False)])
def test_uninstall_names_the_volume_of_a_removed_service(make_logins, change, is_left):
    cluster, logins = make_logins(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    cluster.ok("service", "create", "--name=db", "--mount=source=data,target=/data", "writes:1")
    cluster.ok("node", "activate", "n1")
    cluster.ok("service", *change.split())
    cluster.sleep(15)
    assert ("leave the cluster with it: data" in logins.run(*UNINSTALL, "n2").err) is is_left
    assert ("data" not in cluster.machines["n1"].engine.volumes) is is_left


def test_uninstall_refuses_before_the_drain_if_no_drain_would_save_a_volume(make_logins):
    cluster, logins = make_logins(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    mount = "--mount=source=data,target=/data"
    cluster.ok("service", "create", "--name=db", "--volume-policy=move", mount, "writes:1")
    cluster.ok("node", "activate", "n1")
    cluster.ok("service", "rm", "db")
    cluster.sleep(15)
    refused = logins.run(*UNINSTALL, "n2")
    assert refused.status == 1
    assert "only node n2 has volume data" in refused.err
    assert "Drain" not in cluster.run("node", "ls").out
    forced = logins.run(*UNINSTALL, "--force", "n2")
    assert forced.status == 0
    assert "until the drain has copied it" not in forced.err


def test_uninstall_refuses_if_a_drain_would_move_only_part_of_a_services_data(make_logins):
    cluster, logins = make_logins(workers=1)
    cluster.ok("node", "update", "--availability=pause", "n1")
    mounts = ("--mount=source=data,target=/data", "--mount=type=bind,source=/srv,target=/srv")
    cluster.ok("service", "create", "--name=db", *mounts, "writes:1")
    cluster.ok("node", "activate", "n1")
    assert "data or constraints keep db on n2" in refusal(logins, "n2")


def test_uninstall_advises_to_move_a_volume_that_keeps_a_service_on_the_node(make_logins):
    cluster, logins = make_logins(workers=1)
    create = ("service", "create", "--name=db", "--mount=source=data,target=/data")
    cluster.ok(*create, "--constraint=node.role==worker", "serves:1")
    refused = logins.run(*UNINSTALL, "n2")
    assert refused.status == 1
    assert "swarmlet volume move VOLUME NODE" in " ".join(refused.err.split())


def test_a_drain_of_the_last_worker_warns_that_a_deployers_tasks_stop(make_logins):
    cluster, _ = make_logins(workers=1)
    cluster.ok("client", "create", "bob", "--role=deployer", "--stack=shop")
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    create = ("service", "create", "--name=shop_web", "--label=com.docker.stack.namespace=shop")
    cluster.ok(*create, "serves:1", caller=bob)
    drained = cluster.run("node", "drain", "--wait", "n2")
    assert (drained.status, "swarmlet grant add shop --managers" in drained.err) == (0, True)
    cluster.ok("grant", "add", "shop", "--managers")
    cluster.until(cluster.machines["n1"].engine.running)


@pytest.mark.parametrize("option", ["--mode=global", "--replicas=0"])
def test_the_last_worker_is_missed_by_global_services_and_those_without_a_task(make_logins, option):
    cluster, logins = make_logins(workers=1)
    cluster.ok("client", "create", "bob", "--role=deployer", "--stack=shop")
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    create = ("service", "create", "--name=shop_web", "--label=com.docker.stack.namespace=shop")
    cluster.ok(*create, option, "serves:1", caller=bob)
    assert "--managers" not in cluster.run("node", "drain", "n1").err
    for availability in ("pause", "drain"):
        changed = cluster.run("node", "update", "--availability", availability, "n2")
        assert "swarmlet grant add shop --managers" in changed.err
        cluster.ok("node", "activate", "n1", "n2")
    # Without any worker, they may run on the managers.
    assert logins.run(*UNINSTALL, "n2").status == 0


def test_uninstall_first_repairs_a_daemon_that_cannot_start(make_logins, monkeypatch):
    _, logins = make_logins(workers=1)
    monkeypatch.setattr(Machine, "repair", lambda *_, **__: logins.steps.append("repair"))
    logins.run(*UNINSTALL, "n2")
    assert logins.steps == ["drain n2", "repair", "uninstall n2", "delete n2"]


def test_uninstall_shows_what_would_be_lost_and_asks_first(make_logins):
    cluster, logins = make_logins(managers=3)
    add_database(cluster, "n3")
    for name, volume in (("n3", "old"), ("n3", "a" * 64), ("n2", "cache"), ("n2", "mail")):
        cluster.machines[name].engine.create_volume(volume, {})
    cluster.create(writer_spec("mail", "mail", {"swarmlet.volumes.copies": "3"}))
    cluster.until(lambda: len(cluster.world.view.volumes.get("mail").copies) == 2)
    for answer in (None, NO_ROUTE):
        cluster.script(node_route(cluster, "n3", "reboot"), answer)
        result = logins.run("node", "rm", "--uninstall", "n3")
        assert (result.status, logins.steps) == (7, [])
        left_behind = result.err.partition("with it: ")[2].splitlines()[0]
        assert sorted(left_behind.split(", ")) == ["mail (copy)", "old (local)"]
        for text in ("the drain has copied it", "2 managers, of which none"):
            assert text in result.err


def test_uninstall_keeps_a_node_whose_data_the_drain_did_not_copy(make_logins):
    cluster, logins = make_logins(workers=1)
    logins.before["drain n2"] = lambda: add_database(cluster, "n2", "stay")
    assert "swarmlet node activate n2" in logins.run(*UNINSTALL, "n2").err
    assert logins.steps == ["drain n2"]


@pytest.mark.parametrize("is_older", [False, True], ids=["field", "text of 0.4"])
def test_uninstall_does_not_wait_for_ever_for_a_volume_that_no_node_takes(
    make_logins, monkeypatch, is_older
):
    monkeypatch.setattr(polling, "SILENCE", 3.0)
    cluster, logins = make_logins(workers=1)
    if is_older:
        waits = ["volume db: waiting for a node that suits"]
        cluster.script(node_route(cluster, "n2", "moving-volumes"), (200, waits))
    else:
        add_database(cluster, "n2")
        logins.before["drain n2"] = lambda: cluster.ok("node", "drain", "n1")
    assert "or add --force" in logins.run(*UNINSTALL, "n2").err
    assert logins.steps == ["drain n2"]
    assert "or add --force" not in logins.run(*UNINSTALL, "--force", "n2").err
    assert logins.steps[-2:] == ["uninstall n2", "delete n2"]
    assert names(cluster) == ["n1"]


def test_forced_uninstall_waits_for_a_long_move_of_a_0_4_manager(make_logins, monkeypatch):
    monkeypatch.setattr(polling, "SILENCE", 1.0)
    cluster, logins = make_logins(workers=1)
    stuck, copying = "volume db: waiting for a node", "volume big: move, node a: copying data"
    answers = [[], *[[stuck, copying]] * 20]
    cluster.script(node_route(cluster, "n2", "moving-volumes"), lambda _: (200, answers.pop()))
    assert (logins.run(*UNINSTALL, "--force", "n2").status, answers) == (0, [])


def test_uninstall_lists_only_the_interruptions_that_apply_to_a_node_that_never_returns(
    make_logins,
):
    cluster, logins = make_logins(workers=1)
    workers = {"Placement": {"Constraints": ["node.role==worker"]}}
    agent = service_spec("agent", "serves:1", template=workers, Mode={"Global": {}})
    cluster.post("/services/create", agent)
    add_database(cluster, "n2")
    assert len(cluster.get("/swarmlet/nodes/n2/reboot")["Gaps"]) == 2
    of_0_4 = {"Interrupted": ["agent, until the node is back", "db, whenever it moves"]}
    for answer in (None, (200, of_0_4)):
        cluster.script(node_route(cluster, "n2", "reboot"), answer)
        lines = logins.run("node", "rm", "--uninstall", "n2").err.splitlines()
        gaps = [line for line in lines if "interrupts" in line]
        assert gaps == ["n2: interrupts db, whenever it moves"]


def refusal(logins, name):
    result = logins.run(*UNINSTALL, name)
    assert logins.steps == []
    assert "Nothing was changed." in result.err
    return result.err


def test_uninstall_refuses_the_only_manager_a_needed_node_and_a_wrong_machine(make_logins):
    cluster, logins = make_logins(workers=1)
    assert "is the only manager" in refusal(logins, "n1")
    add_database(cluster, "n2", "stay")
    assert "keep db on n2" in refusal(logins, "n2")
    assert "keep db on n2" in refusal(logins, "root@n2")
    logins.detours["n2"] = "n1"
    assert "is not the node" in refusal(logins, "n2")
    logins.detours["n2"] = "nowhere"
    assert "leave out --uninstall" in refusal(logins, "n2")


def test_uninstall_refuses_a_manager_that_the_command_or_the_quorum_needs(make_logins):
    cluster, logins = make_logins(managers=3)
    assert "only through n1" in refusal(logins, "n1")
    take_down(cluster, "n2")
    assert "would lose its quorum" in refusal(logins, "n3")


def test_node_add_only_warns_of_a_dns_setting_that_lego_cannot_serve(make_encrypted):
    _, logins = make_encrypted(spare=1)
    problem = HostCheckResult("lego", PROBLEM, "orders fail", "use a token")
    logins.installations["n2"]["checks"] = (problem,)
    result = logins.run("node", "add", "n2")
    assert (result.status, result.err.count("warning: n2: orders fail; use a token")) == (0, 1)


def test_the_saved_context_is_updated_when_managers_are_promoted_demoted_or_removed(
    make_cluster, save_context
):
    cluster = make_cluster(managers=3)
    store = save_context(cluster)

    def hosts_after(*words):
        cluster.ok("node", *words)
        return [host.removeprefix("ssh://root@") for host in store.get("prod").hosts]

    for demotion in (["demote"], ["update", "--role=worker"]):
        assert hosts_after(*demotion, "n2") == ["n1", "n3"]
        assert len(store.get("prod").machines) == 3
        assert hosts_after("promote", "n2") == ["n1", "n3", "n2"]
    take_down(cluster, "n3")
    assert hosts_after("rm", "n3") == ["n1", "n2"]
    assert len(store.get("prod").machines) == 2
