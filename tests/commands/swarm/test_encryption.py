"""``update --encrypt`` goes through its stages only while the tunnels work."""

import pytest
from swarmlet.cli.machines.enrolment import is_encrypted
from swarmlet.net.plan.constants import ENCRYPTED_DEVICE

from tests.commands.outages import silence, take_down
from tests.commands.polls import polls_each_second  # noqa: F401

LABEL = "swarmlet.network.encrypt"


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=1)


def stage(cluster):
    return cluster.get("/swarm")["Spec"]["Labels"].get(LABEL)


def pass_through(cluster, *stages):
    for wanted in stages:
        cluster.until(lambda wanted=wanted: stage(cluster) == wanted)


def test_encryption_is_switched_in_stages_and_goes_off_also_with_broken_tunnels(cluster):
    command = cluster.start("update", "--encrypt")
    pass_through(cluster, "receive", "send", "true")
    assert "All traffic" in cluster.finish(command).err
    cluster.machines["n2"].host.blocked_devices.add(ENCRYPTED_DEVICE)
    command = cluster.start("update", "--no-encrypt")
    pass_through(cluster, "send", "receive", "false")
    assert cluster.finish(command).status == 0


def test_a_new_leader_finishes_the_encryption_of_a_killed_command(make_cluster):
    cluster = make_cluster(managers=3)
    command = cluster.start("update", "--encrypt")
    pass_through(cluster, "receive")
    command.kill()
    take_down(cluster, "n1")
    pass_through(cluster, "true")


def test_the_leader_stops_encrypting_when_an_older_command_turns_encryption_off(cluster):
    command = cluster.start("update", "--encrypt")
    pass_through(cluster, "send")
    cluster.script("POST /swarmlet/encryption/change", (501, {"message": "an older manager"}))
    cluster.ok("update", "--no-encrypt")
    sent = [request.body["Labels"][LABEL] for request in cluster.sent("POST /swarm/update")]
    assert sent == ["receive", "false"]
    result = cluster.finish(command)
    assert (result.status, stage(cluster)) == (1, "false")
    assert "somebody else" in result.err


def test_a_cluster_counts_as_encrypted_only_in_the_last_stage():
    stages = ("false", "receive", "send", "true")
    assert [s for s in stages if is_encrypted({"Spec": {"Labels": {LABEL: s}}})] == ["true"]


@pytest.mark.parametrize("is_older", [False, True])
def test_encryption_stays_off_if_a_firewall_blocks_the_tunnels(cluster, is_older):
    if is_older:
        cluster.script("POST /swarmlet/encryption/change", (501, {"message": "an older manager"}))
    cluster.machines["n2"].host.blocked_devices.add(ENCRYPTED_DEVICE)
    command = cluster.start("update", "--encrypt")
    cluster.until(lambda: command.has_ended or stage(cluster) == "send")
    assert stage(cluster) != "send", "the nodes would send into tunnels that do not work"
    result = command.result
    assert (result.status, stage(cluster)) == (1, "false")
    assert "4793" in result.err


def test_encryption_stays_off_if_a_node_is_up_but_does_not_answer(cli, cluster):
    silence(cluster, "n2")
    result = cli("update", "--encrypt")
    assert (result.status, stage(cluster)) == (1, "false")
    assert "traffic is not encrypted: n2: " in result.err


def test_encryption_is_not_called_complete_while_a_node_is_down(cluster):
    take_down(cluster, "n2")
    result = cluster.ok("update", "--encrypt")
    assert "nodes that are down: n2" in result.err
    assert "All traffic" not in result.err


def test_an_older_daemon_is_not_asked_to_encrypt(cli, cluster):
    older = {"Components": [{"Name": "swarmlet", "Version": "0.2.0"}]}
    cluster.script("GET /version", (200, older))
    for command in ("init", "update"):
        assert "older release" in cli(command, "--encrypt").err
        assert not cluster.sent(f"POST /swarm/{command}")
    assert not cluster.sent("POST /swarmlet/encryption/change")


def test_with_older_managers_update_encrypt_resumes_where_a_killed_command_has_stopped(cluster):
    cluster.script("POST /swarmlet/encryption/change", (501, {"message": "an older manager"}))
    command = cluster.start("update", "--encrypt")
    pass_through(cluster, "send")
    command.kill()
    cluster.ok("update", "--encrypt")
    cluster.machines["n2"].host.blocked_devices.add(ENCRYPTED_DEVICE)
    cluster.ok("update", "--no-encrypt")
    sent = [request.body["Labels"][LABEL] for request in cluster.sent("POST /swarm/update")]
    assert sent == ["receive", "send", "true", "send", "receive", "false"]
