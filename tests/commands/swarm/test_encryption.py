"""``update --encrypt`` goes through its stages only while the tunnels work."""

import pytest
from swarmlet.net.plan.constants import ENCRYPTED_DEVICE

from tests.commands.outages import silence, take_down

LABEL = "swarmlet.network.encrypt"


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=1)


def stages(cluster):
    return [request.body["Labels"][LABEL] for request in cluster.sent("POST /swarm/update")]


def stage(cluster):
    return cluster.get("/swarm")["Spec"]["Labels"].get(LABEL)


def test_encryption_is_switched_in_stages_and_goes_off_also_with_broken_tunnels(cluster):
    assert "All traffic" in cluster.ok("update", "--encrypt").err
    assert stages(cluster) == ["receive", "send", "true"]
    cluster.machines["n2"].host.blocked_devices.add(ENCRYPTED_DEVICE)
    assert "4793" not in cluster.ok("update", "--no-encrypt").err
    assert stages(cluster)[3:] == ["send", "receive", "false"]


def test_an_interrupted_switch_to_encryption_goes_on_at_the_stage_where_it_stopped(cluster):
    command = cluster.start("update", "--encrypt")
    cluster.until(lambda: stage(cluster) == "send")
    command.kill()
    cluster.ok("update", "--encrypt")
    assert stages(cluster) == ["receive", "send", "true"]


def test_encryption_stays_off_if_a_firewall_blocks_the_tunnels(cli, cluster):
    cluster.machines["n2"].host.blocked_devices.add(ENCRYPTED_DEVICE)
    result = cli("update", "--encrypt")
    assert (result.status, stages(cluster)) == (1, ["receive", "false"])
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
    cluster.script("GET /swarmlet/host", (200, {}))
    for command in ("init", "update"):
        assert "older release" in cli(command, "--encrypt").err
        assert not cluster.sent(f"POST /swarm/{command}")
