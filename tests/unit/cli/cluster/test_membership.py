"""Requests and output of ``init``, ``join``, ``leave``, ``join-token``, ``update`` and ``node``."""

import json
import threading

import pytest
from swarmlet.cli import app
from swarmlet.host.core.network_checks import CheckTarget

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi
from tests.unit.host.core.test_network_checks import peer, report

TOKENS = {"Worker": "SWMTKN-1-aaa-worker", "Manager": "SWMTKN-1-aaa-manager"}
SWARM = {"JoinTokens": TOKENS, "Version": {"Index": 9}, "Spec": {"Labels": {"a": "b"}}}


@pytest.fixture(autouse=True)
def swarm_api(api):
    node = swarm.node("mgr-1", leader=True)
    api.on("POST /swarm/init", node["ID"])
    api.on(f"GET /nodes/{node['ID']}", node)
    api.on("GET /swarm", SWARM)
    for route in ("join", "leave", "update"):
        api.on(f"POST /swarm/{route}", None)


def test_init_prints_the_join_command_alone_on_a_pipe(cli, api):
    result = cli("init", "--advertise-addr", "10.0.0.11")
    assert result.status == 0
    assert result.out == "swarmlet join --token SWMTKN-1-aaa-worker 10.0.0.11:2377\n"
    assert "Swarm initialized: node mgr-1 (id-mgr-1" in result.err
    assert "swarmlet join-token manager" in result.err
    [sent] = api.sent("POST /swarm/init")
    assert sent.body["AdvertiseAddr"] == "10.0.0.11"
    assert sent.body["ForceNewCluster"] is False


def test_init_takes_settings_of_the_cluster(cli, api):
    settings = ("--task-history-limit", "3", "--cert-expiry", "48h", "--dispatcher-heartbeat", "2s")
    assert cli("init", *settings).status == 0
    [sent] = api.sent("POST /swarm/init")
    assert sent.body["Spec"] == {
        "Orchestration": {"TaskHistoryRetentionLimit": 3},
        "Dispatcher": {"HeartbeatPeriod": 2_000_000_000},
        "CAConfig": {"NodeCertExpiry": 172_800_000_000_000},
    }


def test_init_prints_json_with_tokens_and_address(cli):
    formed = json.loads(cli("swarm", "init", "--format", "json").out)
    assert formed["JoinTokens"] == TOKENS
    assert formed["Address"] == "10.0.0.11:2377"


def test_force_new_cluster_needs_confirmation(cli, api):
    result = cli("init", "--force-new-cluster")
    assert result.status == 7
    assert "add --yes" in result.err
    assert not api.sent("POST /swarm/init")
    done = cli("init", "--force-new-cluster", "--yes")
    assert done.status == 0
    assert "The other managers are workers now" in done.err


def test_join_leaves_the_default_port_to_the_daemon(cli, api):
    api.on("GET /info", swarm.info("wrk-1", manager=False))
    result = cli("join", "--token", "SWMTKN-1-aaa-worker", "fd00::1")
    assert result.status == 0
    assert "joined the cluster as a worker" in result.err
    assert api.sent("POST /swarm/join")[0].body["RemoteAddrs"] == ["fd00::1"]


def test_join_warns_of_a_host_route_that_overlaps_the_address_pool(cli, api):
    api.on("GET /swarmlet/host", {"Subnets": ["10.0.0.0/8"], "Member": {"State": "active"}})
    result = cli("join", "--token", "SWMTKN-1-aaa-worker", "10.0.0.11")
    assert result.status == 0
    assert "this machine has a route to 10.0.0.0/8" in result.err


def test_leave_on_a_manager_prints_the_daemons_refusal(cli, api):
    """Only the daemon knows whether this is the last manager, which cannot be demoted."""
    api.refuse(
        "POST /swarm/leave",
        503,
        "Removing the last manager erases all current state of the swarm.",
        code="unavailable",
        advice="add a manager",
    )
    result = cli("leave")
    assert result.status == 6
    assert "erases all current state" in result.err
    assert "fix:  add a manager" in result.err
    assert api.sent("POST /swarm/leave")[0].query == {"force": "0"}


def test_forced_leave_of_a_manager_needs_confirmation(cli, api):
    assert cli("leave", "--force").status == 7
    assert not api.sent("POST /swarm/leave")
    result = cli("leave", "--force", "--yes")
    assert result.status == 0
    assert api.sent("POST /swarm/leave")[0].query == {"force": "1"}


def test_worker_leaves_without_confirmation(cli, api):
    api.on("GET /info", swarm.info("wrk-1", manager=False))
    assert cli("leave").status == 0


def test_join_token_prints_the_join_command(cli):
    result = cli("join-token", "manager")
    assert result.out == "swarmlet join --token SWMTKN-1-aaa-manager 10.0.0.11:2377\n"
    assert cli("join-token", "-q", "worker").out == "SWMTKN-1-aaa-worker\n"


def test_token_rotation_sends_the_version_that_was_read(cli, api):
    assert cli("join-token", "--rotate", "worker").status == 0
    [sent] = api.sent("POST /swarm/update")
    assert sent.query == {"version": "9", "rotateWorkerToken": "true"}
    assert sent.body == SWARM["Spec"]


def test_cluster_update_names_the_cluster(cli, api):
    assert [cli("update", "--name", name).status for name in ("", "a\nb", "prod")] == [2, 2, 0]
    [sent] = api.sent("POST /swarm/update")
    assert sent.body == SWARM["Spec"] | {"Name": "prod"}


def test_cluster_update_keeps_the_other_settings(cli, api):
    times = ("--suspect-after", "3s", "--down-after", "1500ms")
    result = cli("update", *times, "--task-history-limit", "2")
    assert "warning: --down-after is shorter than --suspect-after" in result.err
    [sent] = api.sent("POST /swarm/update")
    assert sent.body == {
        "Labels": {
            "a": "b",
            "swarmlet.failure.suspect-after": "3",
            "swarmlet.failure.down-after": "1.5",
        },
        "Orchestration": {"TaskHistoryRetentionLimit": 2},
    }
    assert "warning" not in cli("update", "--suspect-after", "3s", "--down-after", "5s").err


@pytest.mark.parametrize(
    ("flag", "value"), [("--allow-privileged", "true"), ("--no-allow-privileged", "false")]
)
def test_update_stores_allow_privileged_as_a_cluster_label(cli, api, flag, value):
    assert cli("update", flag).status == 0
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["Labels"] == {"a": "b", "swarmlet.allow-privileged": value}


def test_update_sets_periods_in_nanoseconds(cli, api):
    cli("update", "--dispatcher-heartbeat", "2s", "--cert-expiry", "24h")
    body = api.sent("POST /swarm/update")[0].body
    assert body["Dispatcher"] == {"HeartbeatPeriod": 2_000_000_000}
    assert body["CAConfig"] == {"NodeCertExpiry": 86_400_000_000_000}


def test_info_and_version_print_the_role_and_the_daemons_versions(cli, api):
    assert "Manager:   yes" in cli("info").out
    parts = [{"Name": "Engine", "Version": "29.0.1"}, {"Name": "swarmlet", "Version": "0.2"}]
    api.on("GET /version", {"Version": "29.0.1", "ApiVersion": "1.47", "Components": parts})
    assert cli("version").out.splitlines()[1:] == [
        "Server: swarmlet 0.2, API 1.47",
        "Engine: 29.0.1",
    ]
    assert json.loads(cli("version", "--format", "json").out)["Server"]["ApiVersion"] == "1.47"


def test_version_works_without_a_daemon(cli):
    result = cli("-H", "unix:///nonexistent/x.sock", "version")
    assert result.status == 0
    assert "does not answer" in result.out


def _node_routes(api: FakeApi, name: str) -> str:
    node = swarm.node(name)
    api.on(f"GET /nodes/{name}", node)
    api.on(f"GET /nodes/{node['ID']}", node)
    api.on(f"POST /nodes/{node['ID']}/update", None)
    api.on(f"DELETE /nodes/{node['ID']}", None)
    return f"POST /nodes/{node['ID']}/update"


def test_node_update_warns_of_a_label_without_effect(cli, api):
    _node_routes(api, "wrk-1")
    result = cli("node", "update", "--label-add", "swarmlet.gpus=1", "wrk-1")
    assert "swarmlet.gpus: has no effect on nodes" in result.err


def test_info_prints_the_warnings_of_the_daemon(cli, api):
    api.on("GET /info", {"Warnings": ["WARNING: label swarmlet.a of the cluster"]})
    assert cli("info").err == "warning: label swarmlet.a of the cluster\n"


@pytest.mark.parametrize(
    ("args", "field", "value"),
    [
        (["promote", "wrk-1"], "Role", "manager"),
        (["drain", "wrk-1"], "Availability", "drain"),
        (["update", "--availability", "pause", "wrk-1"], "Availability", "pause"),
        (["update", "--label-add", "zone=a", "wrk-1"], "Labels", {"zone": "a"}),
    ],
)
def test_node_changes_write_the_whole_spec_back(cli, api, args, field, value):
    route = _node_routes(api, "wrk-1")
    assert cli("node", *args).status == 0
    [sent] = api.sent(route)
    assert sent.query == {"version": "7"}
    assert sent.body[field] == value
    assert {"Role", "Availability", "Labels"} <= set(sent.body)


def test_node_update_is_retried_after_a_version_conflict(cli, api):
    """Heartbeats can change a node's version at any moment."""
    route = _node_routes(api, "wrk-1")
    answers = iter(
        [(500, {"message": "rpc error: update out of sequence", "code": "conflict"}), None]
    )
    api.on(route, lambda _: next(answers))
    assert cli("node", "drain", "wrk-1").status == 0
    assert len(api.sent(route)) == 2


def test_draining_a_drained_node_sends_no_update(cli, api):
    route, node = _node_routes(api, "wrk-1"), swarm.node("wrk-1")
    node["Spec"]["Availability"] = "drain"
    for name in ("wrk-1", node["ID"]):
        api.on(f"GET /nodes/{name}", node)
    assert cli("node", "drain", "wrk-1").status == 0
    assert not api.sent(route)


def test_demoting_a_worker_still_waits_for_an_unfinished_demotion(cli, api):
    route = _node_routes(api, "wrk-1")
    assert "already a worker" in cli("node", "demote", "wrk-1").out
    api.on(route, lambda _: (503, {"message": "node wrk-1 has not become a worker"}))
    assert "has not become a worker" in cli("node", "demote", "wrk-1").err


def test_node_rm_continues_after_one_node_fails(cli, api):
    _node_routes(api, "wrk-1")
    result = cli("node", "rm", "nope", "wrk-1")
    assert result.status == 1
    assert result.out == "wrk-1\n"
    assert "1 of 2 failed" in result.err


def test_drain_can_wait_until_the_node_is_empty(cli, api):
    _node_routes(api, "wrk-1")
    web = swarm.service("web")
    answers = iter([[swarm.task(web, 1), swarm.task(web, 2)], [swarm.task(web, 1)], []])
    api.on("GET /tasks", lambda _: next(answers))
    result = cli("node", "drain", "--wait", "wrk-1")
    assert result.err.splitlines() == [
        "wrk-1: 2 tasks still running",
        "wrk-1: 1 task still running",
    ]
    assert result.out == "Node wrk-1 is empty.\n"


def test_a_node_with_a_one_off_is_not_called_empty(cli, api):
    _node_routes(api, "wrk-1")
    budgets = {"Waiting": ["the one-off web.run.x keeps the node"], "OneOffs": 1}
    api.on(f"GET /swarmlet/nodes/{swarm.node('wrk-1')['ID']}/budgets", budgets)
    assert "warning: the one-off web.run.x" in cli("node", "drain", "wrk-1").err
    result = cli("node", "drain", "--wait", "--timeout=1s", "wrk-1")
    assert (result.status, result.out) == (9, "")
    assert "error: wrk-1 still runs 1 task; the one-off web.run.x" in result.err


def test_a_drain_that_times_out_counts_the_tasks_that_are_left(cli, api):
    _node_routes(api, "wrk-1")
    api.on("GET /tasks", [swarm.task(swarm.service("web"), 1)])
    result = cli("node", "drain", "--wait", "--timeout=1s", "wrk-1")
    assert result.status == 9
    assert "error: wrk-1 still runs 1 task" in result.err.splitlines()


def test_drain_does_not_wait_for_ever_for_a_node_that_is_down(cli, api):
    _node_routes(api, "wrk-1")
    node = swarm.node("wrk-1")
    api.on(f"GET /nodes/{node['ID']}", node | {"Status": {"State": "down"}})
    api.on("GET /tasks", [swarm.task(swarm.service("web"), 1)])
    result = cli("node", "drain", "--wait", "wrk-1")
    assert result.status != 0
    assert "wrk-1 is drained, but it is down" in result.err


@pytest.mark.parametrize("has_failed", [False, True])
def test_drain_waits_until_images_stored_only_on_the_node_are_copied(cli, api, has_failed):
    _node_routes(api, "wrk-1")
    api.on("GET /tasks", [])
    answers = iter([{"Pending": True}, {"Problem": "only it has app:1", "Failed": has_failed}])
    api.on(f"GET /swarmlet/nodes/{swarm.node('wrk-1')['ID']}/image-copies", lambda _: next(answers))
    result = cli("node", "drain", "--wait", "wrk-1")
    assert "only it has app:1" in result.err
    assert bool(result.status) == has_failed


@pytest.mark.parametrize(
    "status",
    [{"Message": "it said goodbye", "Cause": "shut-down"}, {"Message": "the node shut down"}],
    ids=["field", "text of 0.4"],
)
def test_drain_succeeds_when_the_node_shuts_down(cli, api, status):
    _node_routes(api, "wrk-1")
    node = swarm.node("wrk-1") | {"Status": {"State": "down", **status}}
    api.on(f"GET /nodes/{node['ID']}", node)
    api.on("GET /tasks", [swarm.task(swarm.service("web"), 1)])
    result = cli("node", "drain", "--wait", "wrk-1")
    assert (result.status, result.out) == (0, "Node wrk-1 is empty.\n")


def test_invalid_timeout_drains_no_node(cli, api):
    assert cli("node", "drain", "--wait", "--timeout=soon", "wrk-1").status == 2
    assert not api.requests


@pytest.mark.parametrize(
    "args", [["node", "ls"], ["node", "ps"], ["node", "inspect", "self"], ["join-token", "worker"]]
)
def test_commands_find_their_own_node_without_calling_the_engine(cli, api, args):
    """``/info`` waits for the engine, and these commands must work while the engine hangs."""
    assert cli(*args).status == 0
    assert not api.sent("GET /info")


def test_node_ps_defaults_to_the_daemons_node(cli, api):
    assert cli("node", "ps").status == 0
    assert api.sent("GET /tasks")[0].filters == {"node": [swarm.node("mgr-1")["ID"]]}


def test_node_inspect_pretty_prints_the_role(cli, api):
    _node_routes(api, "wrk-1")
    assert "Role:          worker" in cli("node", "inspect", "--pretty", "wrk-1").out


def test_slow_leave_prints_what_it_waits_for(cli, api, monkeypatch):
    printed = threading.Event()

    def note(_: app.App, text: str) -> None:
        if "waiting until the tasks" in text:
            printed.set()

    monkeypatch.setattr(app, "SLOW_AFTER", 0)
    monkeypatch.setattr(app.App, "note", note)
    api.on("GET /info", swarm.info("wrk-1", manager=False))
    api.on("POST /swarm/leave", lambda _: printed.wait(10) or pytest.fail("not a word"))
    assert cli("leave").status == 0
    assert printed.is_set()


def test_init_warns_of_an_advertised_address_that_no_interface_has(cli, api):
    """That is correct behind NAT, but usually a typo that keeps other nodes from joining."""
    assert "no interface with the address 10.0.0.11" in cli("init").err
    here = swarm.node("mgr-1", leader=True)
    here["ManagerStatus"]["Addr"] = "127.0.0.1:2377"
    api.on(f"GET /nodes/{here['ID']}", here)
    assert "no interface" not in cli("init").err


def test_init_names_the_address_that_it_chose_and_warns_of_a_public_one(cli, api):
    reach = {"DataAddress": "203.0.113.10", "OtherAddresses": {"10.1.0.2": "eth1"}}
    api.on("GET /swarmlet/host", {"Reach": reach})
    warnings = cli("init").err
    assert "chose 203.0.113.10, not 10.1.0.2 (eth1)" in warnings
    assert "--advertise-addr" in warnings
    assert "not encrypted" in warnings
    api.on("GET /swarmlet/host", {"Reach": {"DataAddress": "203.0.113.10", "Encryption": 3}})
    assert "not encrypted" not in cli("init", "--encrypt").err
    assert api.sent("POST /swarm/init")[1].body["Spec"]["Labels"] == {
        "swarmlet.network.encrypt": "true"
    }


@pytest.mark.parametrize(
    ("start", "flag", "tunnel", "stages"),
    [
        ("false", "--encrypt", "well", ["receive", "send", "true"]),
        ("false", "--encrypt", "none", ["receive", "false"]),
        ("send", "--encrypt", "well", ["true"]),
        ("true", "--no-encrypt", "none", ["send", "receive", "false"]),
    ],
)
def test_network_encryption_is_switched_in_stages_and_only_if_tunnels_work(
    cli, api, *, start, flag, tunnel, stages
):
    label, ids = "swarmlet.network.encrypt", [swarm.node(n)["ID"] for n in ("mgr-1", "wrk-1")]
    peers = [peer(CheckTarget(ident, ident)) | {"Encrypted": tunnel} for ident in ids]
    api.on("GET /swarmlet/network/check", report(*peers))
    api.on("GET /swarmlet/host", {"Reach": {}})
    api.on("GET /swarm", SWARM | {"Spec": {"Labels": {label: start}}})
    result = cli("update", flag)
    assert [r.body["Labels"][label] for r in api.sent("POST /swarm/update")] == stages
    assert ("4793" in result.err) == bool(result.status) == (stages == ["receive", "false"])


def test_encryption_stays_off_if_a_node_is_up_but_does_not_answer(cli, api):
    api.on("GET /swarmlet/host", {"Reach": {}})
    api.refuse("GET /swarmlet/network/check", 503, "it timed out")
    result = cli("update", "--encrypt")
    assert result.status == 1
    assert "traffic is not encrypted: mgr-1: it timed out" in result.err


def test_encryption_is_not_called_complete_while_a_node_is_down(cli, api):
    down = swarm.node("wrk-1")
    down["Status"]["State"] = "down"
    api.on("GET /nodes", [swarm.node("mgr-1", leader=True), down])
    api.on("GET /swarmlet/network/check", report())
    api.on("GET /swarmlet/host", {"Reach": {}})
    result = cli("update", "--encrypt")
    assert result.status == 0
    assert "nodes that are down: wrk-1" in result.err
    assert "All traffic" not in result.err


@pytest.mark.parametrize("command", ["init", "update"])
def test_an_older_daemon_is_not_asked_to_encrypt(cli, api, command):
    api.on("GET /swarmlet/host", {})
    assert "older release" in cli(command, "--encrypt").err
    assert not api.sent(f"POST /swarm/{command}")
