"""``init``, ``join``, ``leave``, ``join-token``, ``update``, ``info`` and ``version``."""

import json
from types import SimpleNamespace

import pytest
from swarmlet import __version__

from tests.commands.outages import lose_quorum


@pytest.fixture
def fresh(make_cluster):
    """One machine that is in no cluster."""
    return make_cluster(managers=0, spare=1)


def tokens_of(cluster):
    return cluster.get("/swarm")["JoinTokens"]


def spec_of(cluster):
    return cluster.get("/swarm")["Spec"]


def add_labels(cluster, labels):
    swarm = cluster.get("/swarm")
    swarm["Spec"]["Labels"] |= labels
    cluster.post(f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])


def test_init_prints_the_join_command_alone_on_a_pipe(fresh):
    result = fresh.ok("init", "--advertise-addr", "192.0.2.11:2400", "--listen-addr", ":2400")
    assert result.out == f"swarmlet join --token {tokens_of(fresh)['Worker']} 192.0.2.11:2400\n"
    assert f"Swarm initialized: node n1 ({fresh.machines['n1'].node_id})" in result.err
    assert "swarmlet join-token manager" in result.err
    assert "already part of a" in fresh.run("init").err, "it does not force a new cluster"


@pytest.mark.parametrize("command", ["init", "update"])
def test_init_and_update_take_settings_of_the_cluster(fresh, command):
    if command == "update":
        fresh.ok("init")
    fresh.ok(command, "--task-history-limit=3", "--cert-expiry=48h", "--dispatcher-heartbeat=2s")
    spec = spec_of(fresh)
    assert spec["Orchestration"] == {"TaskHistoryRetentionLimit": 3}
    assert spec["Dispatcher"] == {"HeartbeatPeriod": 2_000_000_000}
    assert spec["CAConfig"] == {"NodeCertExpiry": 172_800_000_000_000}


def test_init_prints_json_with_tokens_and_address(fresh):
    formed = json.loads(fresh.ok("swarm", "init", "--format", "json").out)
    assert (formed["JoinTokens"], formed["Address"]) == (tokens_of(fresh), "192.0.2.11:2377")


@pytest.mark.parametrize(("address", "warns"), [("203.0.113.9", True), ("127.0.0.1", False)])
def test_init_warns_of_an_advertised_address_that_no_interface_has(fresh, address, warns):
    """That is correct behind NAT, but usually a typo that keeps other nodes from joining."""
    result = fresh.ok("init", "--advertise-addr", address)
    assert result.out.endswith(f" {address}:2377\n")
    assert (f"no interface with the address {address}" in result.err) is warns


def test_init_names_the_address_that_it_chose_and_warns_of_a_public_one(fresh):
    fresh.machines["n1"].host.interfaces = [SimpleNamespace(name="eth1", addresses=("10.1.0.2",))]
    warnings = fresh.ok("init").err
    assert "chose 192.0.2.11, not 10.1.0.2 (eth1)" in warnings
    assert "--advertise-addr" in warnings
    assert "not encrypted" in warnings


def test_init_with_encryption_does_not_warn_of_a_public_address(fresh):
    assert "not encrypted" not in fresh.ok("init", "--encrypt").err
    assert spec_of(fresh)["Labels"]["swarmlet.network.encrypt"] == "true"


def test_force_new_cluster_needs_confirmation(make_cluster):
    cluster = make_cluster(managers=2)
    lose_quorum(cluster)
    result = cluster.run("init", "--force-new-cluster")
    assert result.status == 7
    assert "add --yes" in result.err
    assert not cluster.sent("POST /swarm/init")
    done = cluster.ok("init", "--force-new-cluster", "--yes")
    assert "The other managers are workers now" in done.err
    cluster.until(lambda: cluster.get("/nodes/n2")["Spec"]["Role"] == "worker")


def test_join_leaves_the_default_port_to_the_daemon(make_cluster):
    cluster = make_cluster(spare=1)
    remotes = ["192.0.2.11", "fd00::1"]
    result = cluster.ok("join", "--token", tokens_of(cluster)["Worker"], *remotes, on="n2")
    assert "joined the cluster as a worker" in result.err
    assert result.out == f"{cluster.get('/nodes/n2')['ID']}\n"
    assert cluster.sent("POST /swarm/join")[0].body["RemoteAddrs"] == remotes


def test_join_warns_of_a_host_route_that_overlaps_the_address_pool(make_cluster):
    cluster = make_cluster(spare=1)
    cluster.machines["n2"].host.change_facts(subnets=("10.0.0.0/8",))
    result = cluster.ok("join", "--token", tokens_of(cluster)["Worker"], "192.0.2.11", on="n2")
    assert "this machine has a route to 10.0.0.0/8" in result.err


def test_leave_on_a_manager_prints_the_daemons_refusal(cli, cluster):
    """Only the daemon knows whether this is the last manager, which cannot be demoted."""
    result = cli("leave")
    assert result.status == 6
    assert "erases all current state" in result.err
    assert "fix:  " in result.err
    assert cluster.machines["n1"].manager


def test_forced_leave_of_a_manager_needs_confirmation(cli, cluster):
    assert cli("leave", "--force").status == 7
    assert cluster.machines["n1"].manager
    cluster.ok("leave", "--force", "--yes")
    assert not cluster.machines["n1"].membership


def test_a_worker_leaves_without_confirmation_and_says_what_it_waits_for(make_cluster):
    cluster = make_cluster(workers=1)
    worker = cluster.machines["n2"]
    worker.disk.latency = 1.5
    command = cluster.start("leave", on="n2")
    cluster.until(lambda: "waiting until the tasks" in command.err)
    worker.disk.latency = 0.001
    assert cluster.finish(command).status == 0
    assert not worker.membership


def test_join_token_prints_the_join_command(cli, cluster):
    tokens = tokens_of(cluster)
    result = cli("join-token", "manager")
    assert result.out == f"swarmlet join --token {tokens['Manager']} 192.0.2.11:2377\n"
    assert cli("join-token", "-q", "worker").out == f"{tokens['Worker']}\n"


def test_token_rotation_replaces_one_token_and_nothing_else(cluster):
    add_labels(cluster, {"a": "b"})
    spec, old = spec_of(cluster), tokens_of(cluster)
    cluster.ok("join-token", "--rotate", "worker")
    new = tokens_of(cluster)
    assert [role for role in new if new[role] != old[role]] == ["Worker"]
    assert spec_of(cluster) == spec


def test_cluster_update_names_the_cluster(cli, cluster):
    spec = spec_of(cluster)
    assert [cli("update", "--name", name).status for name in ("", "a\nb", "prod")] == [2, 2, 0]
    assert spec_of(cluster) == spec | {"Name": "prod"}


def test_cluster_update_keeps_the_other_settings(cluster):
    add_labels(cluster, {"a": "b"})
    spec = spec_of(cluster)
    times = ("--suspect-after", "3s", "--down-after", "1500ms")
    result = cluster.ok("update", *times, "--task-history-limit", "2")
    assert "warning: --down-after is shorter than --suspect-after" in result.err
    spec["Labels"] |= {"swarmlet.failure.suspect-after": "3", "swarmlet.failure.down-after": "1.5"}
    assert spec_of(cluster) == spec | {"Orchestration": {"TaskHistoryRetentionLimit": 2}}
    assert "warning" not in cluster.ok("update", "--suspect-after", "3s", "--down-after", "5s").err


def test_update_stores_allow_privileged_as_a_cluster_label(cluster):
    add_labels(cluster, {"a": "b"})
    labels = spec_of(cluster)["Labels"]
    for flag, value in (("--allow-privileged", "true"), ("--no-allow-privileged", "false")):
        cluster.ok("update", flag)
        assert spec_of(cluster)["Labels"] == labels | {"swarmlet.allow-privileged": value}


def test_info_and_version_print_the_role_and_the_daemons_versions(cli, cluster):
    assert "Manager:   yes" in cli("info").out
    api = cluster.get("/version")["ApiVersion"]
    lines = [f"Server: swarmlet {__version__}, API {api}", "Engine: 20.10"]
    assert cli("version").out.splitlines()[1:] == lines
    assert json.loads(cli("version", "--format", "json").out)["Server"]["ApiVersion"] == api
    cluster.script("GET /version", (200, {"Components": [{"Name": "swarmlet", "Version": "0.2"}]}))
    assert "Server: swarmlet 0.2," in cli("version").out


def test_version_works_without_a_daemon(cluster):
    cluster.machines["n1"].power_off()
    assert "does not answer" in cluster.ok("version").out


def test_info_prints_the_warnings_of_the_daemon(cli, cluster):
    add_labels(cluster, {"swarmlet.a": "b"})
    [line] = cli("info").err.splitlines()
    assert line.startswith("warning: label swarmlet.a of the cluster")


def test_commands_find_their_own_node_without_calling_the_engine(cluster):
    """``/info`` waits for the engine, and these commands must work while the engine hangs."""
    for words in ("node ls", "node ps", "node inspect self", "join-token worker"):
        cluster.ok(*words.split())
    assert not cluster.sent("GET /info")


def test_init_succeeds_with_an_older_daemon_that_reports_nothing_about_its_host(fresh):
    fresh.script("GET /swarmlet/host", (404, {"message": "page not found"}))
    assert fresh.ok("init").out.startswith("swarmlet join --token ")
