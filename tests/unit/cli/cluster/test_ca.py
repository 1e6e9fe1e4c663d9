"""``swarmlet ca``: its output, its requests, and the progress of a rotation."""

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm

OLD = {"TrustRoot": "old root\n", "CertIssuerSubject": "s", "CertIssuerPublicKey": "old"}
ALMOST = OLD | {"CertIssuerPublicKey": "new"}
NEW = ALMOST | {"TrustRoot": "new root\n"}
CONFIG = {"NodeCertExpiry": 5, "ForceRotate": 2}


def cluster(info: Json, *, rotates: bool = False) -> Json:
    return {
        "Version": {"Index": 9},
        "Spec": {"Labels": {"a": "b"}, "CAConfig": CONFIG},
        "TLSInfo": info,
        "RootRotationInProgress": rotates,
    }


def node(name: str, info: Json, state: str = "ready") -> Json:
    shown = swarm.node(name)
    shown["Description"]["TLSInfo"] = info
    shown["Status"]["State"] = state
    return shown


@pytest.fixture(autouse=True)
def swarm_api(api):
    api.on("GET /swarm", cluster(OLD))
    api.on("POST /swarm/update", None)


def test_ca_prints_only_the_root_certificate(cli, api):
    api.on("GET /nodes", [node("m1", OLD)])
    assert cli("ca") == (0, "old root\n", "")


def test_ca_names_the_pending_nodes_during_a_rotation(cli, api):
    """They go to stderr, because scripts read the certificate from stdout."""
    api.on("GET /swarm", cluster(ALMOST, rotates=True))
    api.on("GET /nodes", [node("m1", ALMOST), node("w1", OLD, "down")])
    shown = cli("ca")
    assert shown.out == "old root\n"
    assert "1 of 2 nodes; waiting for w1 (down)" in shown.err
    assert "swarmlet ca --wait" in shown.err


def test_interrupted_ca_rotation_prints_how_to_follow_it(cli, api, monkeypatch):
    """Repeating the command would rotate the CA again."""

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    api.on("GET /swarm", cluster(ALMOST, rotates=True))
    api.on("GET /nodes", [node("m1", ALMOST), node("w1", OLD)])
    monkeypatch.setattr(cli, "_sleep", interrupt)
    result = cli("ca", "--rotate")
    assert result.status == 130
    assert "the replacement continues; follow it with: swarmlet ca --wait" in result.err


def test_ca_wait_follows_a_rotation_without_starting_one(cli, api):
    stages = iter([cluster(ALMOST, rotates=True), cluster(NEW)])
    api.on("GET /swarm", lambda _request: next(stages))
    api.on("GET /nodes", [node("m1", NEW)])
    result = cli("ca", "--wait")
    assert (result.status, result.out) == (0, "")
    assert "waiting for m1 (ready)" in result.err
    assert "The CA was replaced" in result.err
    assert not api.sent("POST /swarm/update")


def test_ca_wait_succeeds_without_a_rotation(cli, api):
    api.on("GET /nodes", [node("m1", OLD)])
    result = cli("ca", "--wait")
    assert (result.status, result.err) == (0, "The CA is not being replaced.\n")


def test_a_rotation_is_followed_until_every_node_trusts_the_new_root(cli, api):
    """Each change prints one line with the pending nodes, and a lost leader is tolerated."""
    stages = iter(
        [
            (cluster(OLD), []),
            (cluster(ALMOST, rotates=True), [node("m1", ALMOST), node("w1", OLD, "down")]),
            (cluster(ALMOST, rotates=True), [node("m1", ALMOST), node("w1", OLD, "down")]),
            ((503, {"message": "no leader"}), []),
            (cluster(NEW), [node("m1", NEW), node("w1", ALMOST)]),
            (cluster(NEW), [node("m1", NEW), node("w1", NEW)]),
        ]
    )

    def show_cluster(_request: object) -> Json:
        shown, nodes = next(stages)
        api.on("GET /nodes", nodes)
        return shown

    api.on("GET /swarm", show_cluster)
    result = cli("ca", "--rotate")
    assert result.status == 0
    assert result.err.splitlines() == [
        "certificates replaced: 1 of 2 nodes; waiting for w1 (down)",
        "no answer at the moment (no leader); still trying",
        "certificates replaced: 1 of 2 nodes; waiting for w1 (ready)",
        "The CA was replaced.",
        "The join tokens are new: swarmlet join-token worker",
        "Old certificates of clients are void: swarmlet client ls shows who needs a new one",
    ]
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["CAConfig"] == {"NodeCertExpiry": 5, "ForceRotate": 3}
    assert sent.body["Labels"] == {"a": "b"}


def test_custom_ca_certificate_is_sent_with_its_key(cli, api, tmp_path):
    for name in ("cert", "key"):
        (tmp_path / name).write_text(name)
    given = ("--ca-cert", str(tmp_path / "cert"), "--ca-key", str(tmp_path / "key"))
    assert cli("ca", "--rotate", *given, "--cert-expiry", "2h", "-d").status == 0
    assert api.sent("POST /swarm/update")[0].body["CAConfig"] == {
        "NodeCertExpiry": 7200 * 10**9,
        "ForceRotate": 2,
        "SigningCACert": "cert",
        "SigningCAKey": "key",
    }


def test_ca_rotation_timeout_names_the_pending_nodes(cli, api):
    api.on("GET /swarm", cluster(ALMOST, rotates=True))
    api.on("GET /nodes", [node("w1", OLD, "down")])
    result = cli("ca", "--rotate", "--timeout", "5s")
    assert result.status == 9
    assert "waiting for w1 (down)" in result.err
    assert "swarmlet node rm" in result.err
    assert "swarmlet ca --wait" in result.err
