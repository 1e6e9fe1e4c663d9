"""``swarmlet ca``: its output, and the progress of a rotation."""

import pytest
import trustme

from tests.commands.outages import take_down

WAITING = "certificates replaced: 1 of 2 nodes; waiting for n2 (down)"


def root_of(cluster):
    return cluster.get("/swarm")["TLSInfo"]["TrustRoot"]


def slow_down(machine):
    machine.disk.latency = 0.6


@pytest.fixture
def lacking_n2(make_cluster):
    """A cluster whose worker is down, so that no rotation ends."""
    cluster = make_cluster(workers=1)
    take_down(cluster, "n2")
    return cluster


def test_ca_prints_only_the_root_certificate(cli, cluster):
    assert cli("ca") == (0, root_of(cluster), "")


def test_ca_wait_succeeds_without_a_rotation(cli):
    assert cli("ca", "--wait") == (0, "", "The CA is not being replaced.\n")


def test_a_ca_rotation_can_be_followed_again_after_its_command_was_interrupted(lacking_n2):
    """Repeating the command would rotate the CA again."""
    old = root_of(lacking_n2)
    rotating = lacking_n2.start("ca", "--rotate")
    lacking_n2.until(lambda: WAITING in rotating.err)
    rotating.interrupt()
    assert lacking_n2.finish(rotating).status == 130
    assert "the replacement continues; follow it with: swarmlet ca --wait" in rotating.err

    shown = lacking_n2.ok("ca")
    assert shown.out == old, "scripts read the certificate from stdout"
    assert WAITING in shown.err
    assert "swarmlet ca --wait" in shown.err

    following = lacking_n2.start("ca", "--wait")
    lacking_n2.until(lambda: WAITING in following.err)
    lacking_n2.machines["n2"].power_on()
    assert lacking_n2.finish(following)[:2] == (0, "")
    assert "The CA was replaced" in following.err
    assert len(lacking_n2.sent("POST /swarm/update")) == 1


def test_a_rotation_is_followed_until_every_node_trusts_the_new_root(lacking_n2):
    """Each change prints one line with the pending nodes, and a lost manager is tolerated."""
    old, worker = root_of(lacking_n2), lacking_n2.machines["n2"]
    command = lacking_n2.start("ca", "--rotate")
    lacking_n2.until(lambda: WAITING in command.err)
    lacking_n2.sleep(3)
    assert command.err.count(WAITING) == 1
    lacking_n2.machines["n1"].power_off()
    lacking_n2.until(lambda: "still trying" in command.err)
    lacking_n2.machines["n1"].power_on()

    # It gets its new certificate, but is slow to learn that the old root is gone.
    lacking_n2.world.on_next_log(worker, "certificate-renewed", slow_down)
    worker.power_on()
    lacking_n2.until(
        lambda: lacking_n2.world.leader() and not lacking_n2.world.view.cluster.next_ca
    )
    worker.stand_still()
    lacking_n2.sleep(1)
    assert not command.has_ended
    assert "waiting for n2 (ready)" in command.err
    worker.resume()
    assert lacking_n2.finish(command).status == 0
    assert command.err.splitlines()[-3:] == [
        "The CA was replaced.",
        "The join tokens are new: swarmlet join-token worker",
        "Old certificates of clients are void: swarmlet client ls shows who needs a new one",
    ]
    roots = {node["Description"]["TLSInfo"]["TrustRoot"] for node in lacking_n2.get("/nodes")}
    assert roots == {root_of(lacking_n2)} != {old}


def test_each_rotation_makes_another_root_and_keeps_the_settings(cluster):
    cluster.ok("update", "--cert-expiry", "48h", "--allow-privileged")
    spec = cluster.get("/swarm")["Spec"]
    roots = {root_of(cluster)}
    for _ in range(2):
        cluster.ok("ca", "--rotate")
        roots.add(root_of(cluster))
    spec["CAConfig"]["ForceRotate"] = 2
    assert (len(roots), cluster.get("/swarm")["Spec"]) == (3, spec)


def test_a_custom_certificate_with_its_key_becomes_the_root(cluster, tmp_path):
    own = trustme.CA()
    own.cert_pem.write_to_path(tmp_path / "cert")
    own.private_key_pem.write_to_path(tmp_path / "key")
    cluster.ok("ca", "--rotate", "--ca-cert=cert", "--ca-key=key", "--cert-expiry=2h", "-d")
    cluster.until(lambda: root_of(cluster) == own.cert_pem.bytes().decode())
    config = cluster.get("/swarm")["Spec"]["CAConfig"]
    assert (config["NodeCertExpiry"], config.get("ForceRotate", 0)) == (7200 * 10**9, 0)


def test_ca_rotation_timeout_names_the_pending_nodes(lacking_n2):
    result = lacking_n2.run("ca", "--rotate", "--timeout", "5s")
    assert result.status == 9
    error = result.err.partition("error:")[2]
    for text in ("n2 (down)", "swarmlet node rm", "swarmlet ca --wait"):
        assert text in error
