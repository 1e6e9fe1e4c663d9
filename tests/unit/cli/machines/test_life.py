"""Replacing, removing and adding a machine again, with a fake cluster and fake machines."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from swarmlet.cli.diagnostics import ChecksFailed
from swarmlet.cli.machines.core.facts import NodeFacts
from swarmlet.cli.machines.enrolment import Enrolment
from swarmlet.cli.machines.machine import Machine
from swarmlet.cli.machines.ssh import LoginFailed
from swarmlet.cli.machines.traffic import TrafficCheck

from tests.fakes import swarm

LOSS = [{"Message": "only it has the data", "LastCopyFailed": ""}]
UNINSTALL = ("node", "rm", "--uninstall", "--yes")
REPLACE = ("node", "add", "--replace", "mgr-3", "root@new")


def ident(name):
    return swarm.node(name)["ID"]


class World:
    """Three managers and a worker. ``steps`` are the changes; the one in ``failing`` fails once."""

    def __init__(self, api):
        self.api, self.nodes, self.steps, self.failing = api, {}, [], ""
        self.facts, self.hostnames, self.copies = {}, {}, []
        for name in ("mgr-1", "mgr-2", "mgr-3", "wrk-1"):
            self.add(name)
        api.on("GET /nodes", lambda _: list(self.nodes.values()))
        api.on("GET /swarm", {"JoinTokens": {"Worker": "w", "Manager": "m"}})
        api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.1.0"}]})

    def add(self, name):
        self.nodes[name] = swarm.node(name, leader=name == "mgr-1")
        self.nodes[name]["Description"]["Hostname"] = self.hostnames.get(name, name)
        self.facts[name] = NodeFacts(
            node_id=ident(name), is_member=True, has_state=True, managers=[ident("mgr-2")]
        )
        for reference in (name, ident(name)):
            self.api.on(f"GET /nodes/{reference}", lambda _: self.nodes[name])
        self.api.on(f"POST /nodes/{ident(name)}/update", lambda r: self._update(name, r.body))
        self.api.on(f"DELETE /nodes/{ident(name)}", lambda _: self._delete(name))
        self.report(
            name, "reboot", {"Staying": [], "Interrupted": [], "Waiting": [], "Warnings": []}
        )

    def report(self, name, topic, answer):
        self.api.on(f"GET /swarmlet/nodes/{ident(name)}/{topic}", answer)

    def kill(self, name):
        self.nodes[name]["Status"]["State"] = "down"
        self.nodes[name]["ManagerStatus"]["Reachability"] = "unreachable"

    def _step(self, step):
        if step == self.failing:
            self.failing = ""
            return False
        self.steps.append(step)
        return True

    def _update(self, name, spec):
        node = self.nodes[name]
        for key in ("Availability", "Role", "Labels"):
            step = f"{name} {'labels' if key == 'Labels' else spec[key]}"
            if spec[key] != node["Spec"][key] and not self._step(step):
                return 500, {"message": "interrupted"}
        node["Spec"] = spec
        if spec["Role"] == "worker":
            node.pop("ManagerStatus", None)
        else:
            node.setdefault("ManagerStatus", swarm.node("mgr")["ManagerStatus"])
        return None

    def _delete(self, name):
        if "ManagerStatus" in self.nodes[name] or not self._step(f"{name} deleted"):
            return 400, {"message": "refused"}
        del self.nodes[name]
        return None

    def connect(self, machine):
        name = machine.name.removeprefix("root@")
        if name not in {*self.facts, "new"}:
            raise LoginFailed("no route")
        machine._session = Mock(uses_sudo=False, run_bash=Mock(return_value=(0, "")))
        machine.system = machine.system._replace(
            hostname=self.hostnames.get(name, name),
            has_swarmlet="yes" if name in self.facts else "",
        )

    def upload(self, machine):
        self.copies.append(machine.name)
        self.check(machine)

    def check(self, machine):
        machine.node = self.facts.get(machine.name.removeprefix("root@"), NodeFacts())
        return machine.node

    def request(self, machine, operation, path="", **_):
        name = machine.name.removeprefix("root@")
        if operation == "uninstall" or path:
            if not self._step(f"{name} {path or operation}"):
                raise LoginFailed("interrupted")
            if self.facts.get(name, NodeFacts()).node_id == ident(name) and name in self.nodes:
                self.nodes[name]["Status"]["State"] = "down"
            self.facts[name] = NodeFacts()
        if path == "/swarm/join":
            self.add(name)


def _as_method(function):
    def method(machine, *args, **options):
        return function(machine, *args, **options)

    return method


@pytest.fixture
def world(api, monkeypatch):
    world = World(api)
    fakes = {"connect": world.connect, "request": world.request}
    for name, fake in (fakes | {"check": world.check, "upload": world.upload}).items():
        monkeypatch.setattr(Machine, name, _as_method(fake))
    monkeypatch.setattr(Machine, "install_packages", Mock(return_value=""))
    monkeypatch.setattr(Machine, "lacks_basics", False)
    monkeypatch.setattr(Enrolment, "_print_warnings", Mock())
    monkeypatch.setattr(TrafficCheck, "run", Mock(return_value=True))
    return world


def test_rm_demotes_a_manager_only_if_it_is_down(cli, world):
    assert cli("node", "rm", "--force", "mgr-3").status
    assert world.steps == []
    world.kill("mgr-3")
    result = cli("node", "rm", "mgr-3")
    assert (result.status, world.steps) == (0, ["mgr-3 worker", "mgr-3 deleted"])
    assert "2 managers, of which none may fail" in result.err


@pytest.mark.parametrize("topic", ["volume-losses", "image-losses"])
@pytest.mark.parametrize("words", [("node", "rm", "mgr-3"), (*UNINSTALL, "mgr-3"), REPLACE])
def test_a_lost_node_with_the_only_data_needs_force(cli, world, words, topic):
    world.kill("mgr-3")
    world.report("mgr-3", topic, LOSS)
    refused = cli(*words)
    assert (bool(refused.status), world.steps) == (True, [])
    assert "only it has the data" in refused.err
    assert "if the machine joins again, swarmlet volume ls" in refused.err
    forced = cli(*words, "--force")
    assert (forced.status, world.steps[-1]) == (0, "mgr-3 deleted")
    assert forced.err.count("warning: only it has the data") == 1


def test_forced_removal_does_not_warn_of_images_that_the_node_hands_over(cli, world):
    world.report("wrk-1", "image-losses", LOSS)
    assert cli("node", "rm", "--force", "wrk-1") == (0, "wrk-1\n", "")


REPLACEMENT = ["new /swarm/join", "new labels", "new manager", "mgr-3 worker", "mgr-3 deleted"]


@pytest.mark.parametrize("failing", ["", *REPLACEMENT])
def test_a_replacement_node_inherits_role_and_labels_even_after_an_interruption(
    cli, world, failing
):
    world.kill("mgr-3")
    world.nodes["mgr-3"]["Spec"]["Labels"] = {"zone": "c"}
    world.hostnames["new"], world.failing = "mgr-3", failing
    assert bool(cli(*REPLACE).status) == bool(failing)
    assert "3 managers, of which 1 may fail" in cli(*REPLACE).err
    assert world.steps == REPLACEMENT
    assert world.nodes["new"]["Spec"]["Labels"] == {"zone": "c"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--replace=wrk-1", "root@new"], "the node wrk-1 is not down"),
        (["--replace=nope", "root@new"], "no nodes have the name nope"),
        (["--replace=id-mgr", "root@new"], "3 nodes have the name"),
        (["--replace=mgr-3", "root@new", "root@other"], "takes one machine"),
        (["--replace=", "root@new"], "needs a node"),
        (["--force", "root@new"], "--force needs it"),
    ],
)
def test_wrong_replacement_changes_nothing(cli, world, words, message):
    assert message in cli("node", "add", *words).err
    assert (world.steps, world.copies) == ([], [])


def test_data_at_stake_is_named_before_anything_is_copied(cli, world):
    world.kill("mgr-3")
    world.hostnames["new"] = "mgr-3"
    world.report("mgr-3", "volume-losses", LOSS)
    assert ("only it has the data" in cli(*REPLACE).err, world.copies) == (True, [])


def test_a_taken_host_name_is_refused_before_anything_is_copied(cli, world):
    world.hostnames["new"] = "wrk-1"
    assert "has the host name wrk-1, like the node" in cli("node", "add", "root@new").err
    assert world.copies == []


def test_a_public_cluster_without_encryption_is_refused_before_anything_is_copied(cli, api, world):
    world.nodes["mgr-1"]["ManagerStatus"]["Addr"] = "1.2.3.4:2377"
    api.on("GET /swarm", {"Spec": {}})
    assert "swarmlet update --encrypt" in cli("node", "add", "root@new").err
    assert world.copies == []


@pytest.mark.parametrize("known", ["mgr-2", "stranger"])
def test_a_former_node_can_be_added_again_only_to_its_own_cluster(cli, world, known):
    del world.nodes["wrk-1"]
    world.facts["wrk-1"] = replace(world.facts["wrk-1"], managers=[ident(known)])
    result = cli("node", "add", "root@wrk-1")
    if known == "stranger":
        assert ("another cluster" in result.err, world.steps) == (True, [])
    else:
        assert "was removed from this cluster" in result.err
        assert world.steps == ["wrk-1 /swarm/leave?force=1", "wrk-1 /swarm/join"]


def test_a_lost_node_is_not_replaced_by_one_that_carries_no_traffic(cli, world):
    world.kill("mgr-3")
    TrafficCheck.run.side_effect = ChecksFailed("no answer")
    refused = cli(*REPLACE)
    assert (refused.status, "mgr-3" in world.nodes) == (1, True)
    assert "--skip-traffic-check" in refused.err
    skipped = cli(*REPLACE, "--skip-traffic-check")
    assert (skipped.status, "mgr-3" in world.nodes) == (0, False)
    assert "It was not checked that clients reach" in skipped.err


TAKING_OUT = ["mgr-3 drain", "mgr-3 worker", "mgr-3 uninstall", "mgr-3 deleted"]


@pytest.mark.parametrize("name", ["mgr-3", "root@mgr-3"])
@pytest.mark.parametrize("failing", ["", *TAKING_OUT])
def test_uninstall_goes_on_after_an_interruption(cli, world, failing, name):
    world.failing = failing
    if failing:
        assert cli(*UNINSTALL, name).status
    assert cli(*UNINSTALL, name).out == f"{name}\n"
    assert list(dict.fromkeys(world.steps)) == TAKING_OUT


@pytest.mark.parametrize(
    ("facts", "steps"),
    [
        (NodeFacts(), ["wrk-1 uninstall"]),
        (NodeFacts(has_state=True, node_id="old", managers=[ident("mgr-2")]), ["wrk-1 uninstall"]),
        (NodeFacts(has_state=True, node_id="old", managers=["stranger"]), []),
        (NodeFacts(has_state=True), []),
    ],
)
def test_uninstall_by_ssh_login_cleans_a_former_node_and_spares_a_node_with_its_name(
    cli, world, facts, steps
):
    world.facts["wrk-1"] = facts
    assert bool(cli(*UNINSTALL, "root@wrk-1").status) != bool(steps)
    assert world.steps == steps


def test_uninstall_of_a_removed_node_asks_for_its_login(cli, world):
    assert "node rm --uninstall USER@HOST" in cli(*UNINSTALL, "gone").err


def test_uninstall_first_repairs_a_daemon_that_cannot_start(cli, world, monkeypatch):
    monkeypatch.setattr(Machine, "repair", lambda *_, **__: world.steps.append("repaired"))
    cli(*UNINSTALL, "wrk-1")
    assert world.steps == ["wrk-1 drain", "repaired", "wrk-1 uninstall", "wrk-1 deleted"]


@pytest.mark.parametrize("is_old", [False, True])
def test_uninstall_shows_what_would_be_lost_and_asks_first(cli, api, world, is_old):
    world.report("mgr-3", "volume-losses", LOSS)
    if is_old:
        world.report("mgr-3", "reboot", lambda _: (404, {"message": "page not found"}))
    rows = [("db", "mgr-3", "copy"), ("a" * 64, "mgr-3", "local"), ("cache", "wrk-1", "local")]
    volumes = [{"Name": name, "NodeID": ident(node), "Role": role} for name, node, role in rows]
    api.on("GET /swarmlet/volumes", {"Volumes": volumes})
    result = cli("node", "rm", "--uninstall", "mgr-3")
    assert (result.status, world.steps) == (7, [])
    for text in ("only it has the data", "2 managers, of which none", "with it: db (copy)\n"):
        assert text in result.err


def test_uninstall_keeps_a_node_whose_data_the_drain_did_not_copy(cli, world):
    world.report("mgr-3", "volume-losses", LOSS)
    assert "swarmlet node activate mgr-3" in cli(*UNINSTALL, "mgr-3").err
    assert world.steps == ["mgr-3 drain"]


@pytest.mark.parametrize("force", [[], ["--force"]])
@pytest.mark.parametrize(
    "wait",
    [{"Message": "db is stuck", "LacksTarget": True}, "volume db: waiting for a node that suits"],
    ids=["field", "text of 0.4"],
)
def test_uninstall_does_not_wait_for_ever_for_a_volume_that_no_node_takes(cli, world, force, wait):
    world.report("mgr-3", "moving-volumes", lambda r: [wait] if r.query["details"] else [])
    result = cli(*UNINSTALL, *force, "mgr-3")
    assert world.steps == (TAKING_OUT if force else TAKING_OUT[:1])
    assert ("or add --force" in result.err) != bool(force)


def test_forced_uninstall_waits_for_a_long_move(cli, world):
    stuck, copying = "volume db: waiting for a node", "volume big: move, node a: copying data"
    answers = [[], *[[stuck, copying]] * 500]
    world.report("mgr-3", "moving-volumes", lambda _: answers.pop())
    assert (cli(*UNINSTALL, "--force", "mgr-3").status, answers) == (0, [])


@pytest.mark.parametrize(
    "outlook",
    [
        {
            "Gaps": [
                {"Service": "agent", "Kind": "until-return", "Text": "agent, for a while"},
                {"Service": "web", "Kind": "while-moving", "Text": "web, whenever it moves"},
            ],
            "Interrupted": ["agent, for a while", "web, whenever it moves"],
        },
        {"Interrupted": ["agent, until the node is back", "web, whenever it moves"]},
    ],
    ids=["field", "text of 0.4"],
)
def test_uninstall_names_no_interruption_that_ends_with_the_nodes_return(cli, world, outlook):
    world.report("wrk-1", "reboot", outlook)
    lines = cli(*UNINSTALL, "wrk-1").err.splitlines()
    gaps = [line for line in lines if "interrupts" in line]
    assert gaps == ["wrk-1: interrupts web, whenever it moves"]


def _strand(world):
    world.report("mgr-3", "reboot", {"Staying": ["db"]})


def _keep_one_manager(world):
    del world.nodes["mgr-2"], world.nodes["mgr-3"]


def _rejoin(world):
    world.facts["mgr-3"] = replace(world.facts["mgr-3"], node_id="another")


@pytest.mark.parametrize(
    ("prepare", "name", "message"),
    [
        (_strand, "mgr-3", "keep db on mgr-3"),
        (_keep_one_manager, "mgr-1", "is the only manager"),
        (lambda world: world.kill("mgr-2"), "mgr-3", "would lose its quorum"),
        (lambda world: None, "mgr-1", "only through mgr-1"),
        (_rejoin, "mgr-3", "is not the node"),
        (_strand, "root@mgr-3", "keep db on mgr-3"),
        (lambda world: world.facts.clear(), "mgr-3", "leave out --uninstall"),
    ],
)
def test_refused_uninstall_changes_nothing(cli, world, prepare, name, message):
    prepare(world)
    result = cli(*UNINSTALL, name)
    assert (message in result.err, world.steps) == (True, [])
    assert "Nothing was changed." in result.err
