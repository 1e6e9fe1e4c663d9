"""``node reboot`` with fake machines: no program is run, and there is no ssh."""

from unittest.mock import Mock

import pytest
from swarmlet.cli.machines import reboot
from swarmlet.cli.machines.core.facts import SystemFacts
from swarmlet.cli.machines.discovery import NodeFinder
from swarmlet.cli.machines.machine import Machine
from swarmlet.cli.machines.ssh import LoginFailed
from swarmlet.client.dial import SshAddress
from swarmlet.model.reboots import PROGRESS, Reboot

from tests.fakes import swarm

ALL = ("node", "reboot", "--all", "--yes")
LISTS = ("Interrupted", "Waiting", "Warnings", "Lacking", "Moving")


class Host(Machine):
    """A fake machine and its node. ``fate`` selects how the machine reacts to ``reboot``."""

    def __init__(self, cli, api, log, node):
        super().__init__(cli.app(), SshAddress(node["Description"]["Hostname"]))
        self.document, self.log, self.boots = node, log, 0
        self.fate, self.is_off, self.key, self.is_locked = "returns", False, "", False
        self.outlook = {key: [] for key in LISTS} | {"Held": {}, "Serving": {}}
        self.node_id = node["ID"]
        for name in (self.name, node["ID"]):
            api.on(f"GET /nodes/{name}", node)
        api.on(f"POST /nodes/{node['ID']}/update", self._update)
        api.on(f"GET /swarmlet/nodes/{node['ID']}/reboot", lambda _: self.outlook)
        api.on(f"POST /swarmlet/nodes/{node['ID']}/lead", lambda _: log.append("lead"))

    @property
    def availability(self):
        return self.document["Spec"]["Availability"]

    @property
    def progress(self):
        return PROGRESS.read(self.document["Spec"]["Labels"])

    def _update(self, request):
        if request.body["Availability"] != self.availability:
            self.log.append(f"{request.body['Availability']} {self.name}")
        self.document["Spec"] = request.body

    def connect(self):
        if self.is_off:
            raise LoginFailed(f"cannot run commands on {self.name}", advice="look")
        self.system = SystemFacts(boot_id=f"{self.name}-{self.boots}")
        self._session = Mock(run_bash=self._run)

    def _run(self, script, _within, text):
        if " info " in script and self.boots and self.fate == "has no daemon":
            return 6, "error: the socket does not exist"
        if " info " in script:
            return 0, f"Welcome\n={'locked' if self.is_locked else 'active'}={self.node_id}\n"
        if script.endswith(" unlock"):
            self.is_locked = text != self.key
            return 0, ""
        if not script.endswith("; reboot"):
            command = script.partition('2>&1; "')[2].split()[0]
            self.log.append(f"{command} {self.name}")
            self.is_locked = bool(self.key)  # as if it had restarted the daemon
            return int(command == "false"), "no space"
        assert not self.is_locked
        self.log.append(f"reboot {self.name}")
        if self.fate == "is cut off":
            self.document["Status"]["State"] = "down"
        if self.fate == "refuses":
            return 1, "inhibited"
        self.boots += self.fate != "ignores"
        self.is_off, self.is_locked = self.fate == "dies", bool(self.key)
        raise KeyboardInterrupt if self.fate == "interrupted" else LoginFailed("lost", advice="")


@pytest.fixture
def log():
    return []


@pytest.fixture
def make(cli, api, log, monkeypatch):
    monkeypatch.setenv("PATH", "")

    def make(*names):
        nodes = [swarm.node(name, leader=name == "mgr-1") for name in names]
        hosts = {node["ID"]: Host(cli, api, log, node) for node in nodes}
        api.on("GET /nodes", nodes)
        api.on("GET /swarm/unlockkey", lambda _: {"UnlockKey": max(h.key for h in hosts.values())})

        def find(_finder, wanted, _logins):
            for node in wanted:
                hosts[node.id].connect()
            return hosts

        monkeypatch.setattr(NodeFinder, "find", find)
        return list(hosts.values())

    return make


def rebooted(log):
    return [line.split()[1] for line in log if line.startswith("reboot")]


def test_nodes_reboot_one_at_a_time_and_the_leader_last_after_a_handover(cli, make, log):
    hosts = make("mgr-1", "mgr-2", "wrk-1")
    assert cli(*ALL, "--run", "patch").status == 0
    steps = ("drain", "patch", "reboot", "active")
    expected = [f"{step} {name}" for name in ("wrk-1", "mgr-2", "mgr-1") for step in steps]
    expected.insert(-2, "lead")
    assert log == expected
    assert [host.document["Spec"]["Labels"] for host in hosts] == [{}] * 3


@pytest.mark.parametrize("options", [["--dry-run"], []], ids=["dry run", "unconfirmed"])
def test_a_dry_or_unconfirmed_reboot_prints_its_plan_and_changes_nothing(cli, api, make, options):
    _, worker = make("mgr-1", "wrk-1")
    worker.outlook["Interrupted"] = ["db, until the node is back"]
    result = cli("node", "reboot", "--all", *options)
    assert result.out.splitlines() == [
        "wrk-1: interrupts db, until the node is back",
        "mgr-1: interrupts no service",
        "mgr-1: no quorum while it reboots: tasks run on, but nothing can change",
    ]
    assert (result.status == 0, "add --yes" in result.err) == (bool(options), not options)
    assert {request.method for request in api.requests} == {"GET"}


def test_the_plan_shows_an_interruption_of_a_kind_that_only_a_newer_manager_knows(cli, make):
    [worker] = make("wrk-1")
    gap = {"Service": "db", "Kind": "new-kind", "Text": "db, somehow"}
    worker.outlook |= {"Gaps": [gap], "Interrupted": [gap["Text"]]}
    assert cli(*ALL, "--dry-run").out == "wrk-1: interrupts db, somehow\n"


@pytest.mark.parametrize("gaps", [[], ["db, which cannot wake meanwhile"]])
def test_the_plan_of_a_continued_reboot_keeps_its_interruptions_and_never_says_none(
    cli, make, gaps
):
    [worker] = make("wrk-1")
    worker.document["Spec"]["Labels"] = {PROGRESS.name: Reboot(availability="active").encode()}
    worker.outlook["Interrupted"] = gaps
    assert cli(*ALL, "--dry-run").out.splitlines() == [
        "wrk-1: goes on where an earlier run stopped",
        *(f"wrk-1: interrupts {gap}" for gap in gaps),
    ]


@pytest.mark.parametrize("words", [[], ["--all", "wrk-1"], ["--all", "--timeout", "soon"]])
def test_wrong_arguments_are_refused_before_any_request(cli, api, make, words):
    assert cli("node", "reboot", *words).status == 2
    assert api.requests == []


@pytest.mark.parametrize(
    ("fate", "message", "times"),
    [
        ("dies", "cannot run commands on wrk-2", 1),
        ("is cut off", "the managers do not list wrk-2 as ready", 1),
        ("has no daemon", "swarmletd does not answer on wrk-2", 1),
        ("interrupted", "Stopped at wrk-2", 1),
        ("ignores", "wrk-2 has not rebooted", 2),
        ("refuses", "inhibited", 2),
    ],
)
def test_reboot_stops_at_a_node_that_does_not_return_and_resumes_there(
    cli, make, log, fate, message, times
):
    _, second, _ = hosts = make("wrk-1", "wrk-2", "wrk-3")
    second.fate = fate
    result = cli(*ALL)
    assert result.status
    assert message in result.err
    assert "swarmlet node activate wrk-2. Not rebooted: wrk-3." in result.err
    assert rebooted(log) == ["wrk-1", "wrk-2"]
    assert "wrk-2: goes on" in cli(*ALL, "--dry-run").out
    assert "the reboot of wrk-2 has not ended" in cli("node", "reboot", "-y", "wrk-3").err
    second.fate, second.is_off = "returns", False
    second.document["Status"]["State"] = "ready"
    assert cli(*ALL).status == 0
    assert rebooted(log) == ["wrk-1", *["wrk-2"] * times, "wrk-3"]
    assert [(host.availability, host.progress) for host in hosts] == [("active", None)] * 3


def test_a_node_whose_reboot_was_interrupted_comes_first(cli, make, log):
    make("wrk-1", "wrk-2")
    assert cli("node", "reboot", "-y", "wrk-2", "--run", "false").status
    assert cli(*ALL).status == 0
    assert rebooted(log) == ["wrk-2", "wrk-1"]


def test_a_node_that_was_rebooted_long_ago_is_rebooted_again(cli, make, log):
    (host,) = make("wrk-1")
    host.document["Spec"]["Labels"] = {PROGRESS.name: Reboot(done_at=1).encode()}
    assert cli(*ALL).status == 0
    assert rebooted(log) == ["wrk-1"]


@pytest.mark.parametrize("availability", ["drain", "pause"])
def test_a_drained_or_paused_node_stays_so_after_an_interrupted_reboot(
    cli, make, log, availability
):
    (host,) = make("wrk-1")
    host.document["Spec"]["Availability"] = availability
    assert cli(*ALL, "--run", "false").status
    assert cli(*ALL).status == 0
    assert host.availability == availability
    assert "active wrk-1" not in log


def test_a_failed_run_option_is_retried_even_if_the_machine_rebooted_meanwhile(cli, make, log):
    (host,) = make("wrk-1")
    host.outlook["Held"] = {"db": [1]}
    assert "no space" in cli(*ALL, "--run", "false").err
    assert rebooted(log) == []
    host.boots += 1
    host.outlook["Held"], host.fate = {}, "interrupted"
    cli(*ALL, "--run", "patch")
    assert "patch wrk-1" in log
    assert host.progress.held == {"db": [1]}


def test_the_next_node_waits_until_all_services_have_recovered(cli, make, log):
    first, _ = make("wrk-1", "wrk-2")
    first.document["Spec"]["Availability"] = "pause"
    first.outlook["Lacking"] = ["db (2 of 3 serve)"]
    assert "waiting for db (2 of 3 serve)" in cli(*ALL).err
    assert log == ["drain wrk-1", "reboot wrk-1", "active wrk-1"]
    first.outlook["Lacking"] = []
    assert cli(*ALL).status == 0
    assert first.availability == "pause"
    assert rebooted(log) == ["wrk-1", "wrk-2"]


def test_a_node_is_not_drained_while_a_budget_forbids_it(cli, make, log):
    (host,) = make("wrk-1")
    host.outlook["Waiting"] = ["db.1 waits for db.2"]
    assert "error: db.1 waits for db.2" in cli(*ALL, "--timeout=1m").err
    assert (log, host.progress) == ([], None)


def test_the_reboot_waits_for_tasks_that_move(cli, make, log):
    make("wrk-1")[0].outlook["Moving"] = ["web (0 of 1 serve)"]
    assert cli(*ALL).status
    assert log == ["drain wrk-1"]


def test_a_manager_that_the_quorum_needs_is_not_touched(cli, make, log):
    *_, third = make("wrk-1", "mgr-1", "mgr-2", "mgr-3")
    third.document["ManagerStatus"]["Reachability"] = "unreachable"
    assert "--skip mgr-3" in cli(*ALL).err
    assert "would lose its quorum" in cli(*ALL, "--skip=mgr-3").err
    assert log == []


def test_the_quorum_is_counted_again_before_the_reboot(cli, api, make, log):
    *_, third = make("mgr-1", "mgr-2", "mgr-3")
    status = third.document["ManagerStatus"]
    api.on("GET /tasks", lambda _: status.update(Reachability="unreachable") or [])
    assert "would lose its quorum" in cli(*ALL).err
    assert log == ["drain mgr-2"]


def test_a_manager_is_unlocked_after_its_reboot(cli, make):
    (host,) = make("mgr-1")
    host.key = "SWMKEY-1-x"
    result = cli(*ALL, "--run", "patch")
    assert (result.status, host.boots, host.is_locked) == (0, 1, False)
    assert host.key not in result.out + result.err


def test_the_machine_that_runs_the_command_is_refused(cli, make, log, tmp_path, monkeypatch):
    make("wrk-1", "wrk-2")
    (tmp_path / "boot_id").write_text("wrk-2-0\n")
    monkeypatch.setattr(reboot, "_BOOT_ID", tmp_path / "boot_id")
    assert "--skip wrk-2" in cli(*ALL).err
    assert log == []


def test_the_node_of_the_local_daemon_is_refused_before_any_login(cli, make, monkeypatch):
    make("wrk-1")[0].is_off = True
    monkeypatch.setattr("socket.gethostname", lambda: "wrk-1")
    assert "this command runs on the machine of wrk-1" in cli(*ALL).err


def test_a_node_that_somebody_activates_meanwhile_is_not_rebooted(cli, api, make, log):
    (host,) = make("wrk-1")
    api.on("GET /tasks", lambda _: host.document["Spec"].update(Availability="active") or [])
    assert "has ended the drain of wrk-1" in cli(*ALL).err
    assert rebooted(log) == []
    host.node_id = "other"  # the next run stops before its drain
    again = cli(*ALL).err
    assert "Stopped at wrk-1" in again
    assert "stays drained" not in again


def test_another_machine_with_the_name_of_a_node_is_refused(cli, make, log):
    make("wrk-1", "wrk-2")[1].node_id = "other"
    assert "wrk-2 does not take part as the node" in cli(*ALL).err
    assert log == []


def test_a_locked_node_of_another_cluster_does_not_get_the_key(cli, make):
    (host,) = make("mgr-1")
    host.node_id, host.key, host.is_locked = "other", "SWMKEY-1-x", True
    assert "its state and ID are locked other" in cli(*ALL).err
    assert host.is_locked


def test_an_older_manager_is_refused(cli, api, make, log):
    (host,) = make("wrk-1")
    del api.routes[f"GET /swarmlet/nodes/{host.node_id}/reboot"]
    assert "swarmlet upgrade" in cli(*ALL).err
    assert log == []


def test_the_plan_names_a_site_whose_name_points_to_the_node(cli, api, make):
    _, worker = make("mgr-1", "wrk-1")
    api.on(f"GET /swarmlet/nodes/{worker.node_id}/visitors", {"Interrupted": ["a.test: why"]})
    assert cli("node", "reboot", "--dry-run", "wrk-1").out == "wrk-1: interrupts a.test: why\n"


def test_load_balancers_get_their_notice_before_a_reboot_and_after_it(
    cli, api, make, log, monkeypatch
):
    _, worker = make("mgr-1", "wrk-1")
    api.on(f"GET /swarmlet/nodes/{worker.node_id}/visitors", {"NoticeLeft": 45})
    monkeypatch.setattr(cli, "_sleep", log.append)
    assert cli("node", "reboot", "--yes", "--run", "patch", "wrk-1").status == 0
    assert log == ["drain wrk-1", 45, "patch wrk-1", "reboot wrk-1", "active wrk-1", 45]


def test_a_site_that_still_needs_the_drained_node_is_named(cli, api, make):
    _, worker = make("mgr-1", "wrk-1")
    api.on(f"GET /swarmlet/nodes/{worker.node_id}/visitors", {"Interrupted": ["a.test: why"]})
    assert "reboot of wrk-1 interrupts a.test: why" in cli("node", "reboot", "--yes", "wrk-1").err
