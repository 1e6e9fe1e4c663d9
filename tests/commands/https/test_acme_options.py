"""``update`` checks the settings of ACME before it stores them, and never stores a private key."""

import pytest
import trustme
from swarmlet.features.https.certificates import lego_check
from swarmlet.model.https.acme_settings import LegoVerdict

from tests.sim.cluster.edges import here


def settings(cluster):
    return cluster.get("/swarm")["Spec"].get("Labels") or {}


def test_ca_bundle_is_read_from_its_file(cluster, tmp_path):
    pem = trustme.CA().cert_pem.bytes().decode()
    (tmp_path / "ca.pem").write_text(f"\ufeffour CA\n{pem}")
    cluster.ok("update", "--acme-ca-bundle", "ca.pem")
    assert settings(cluster)["swarmlet.acme.ca-bundle"] == pem


def test_a_ca_bundle_that_is_missing_or_has_a_private_key_is_refused(shop, tmp_path):
    trustme.CA().issue_cert("a.test").private_key_and_cert_chain_pem.write_to_path(tmp_path / "key")
    for name, reason in (("none", "cannot be read"), ("key", "has a private key")):
        assert reason in shop.run(f"update --acme-ca-bundle {name}", 2).err
    assert "swarmlet.acme.ca-bundle" not in settings(shop.cluster)


@pytest.mark.parametrize("option", ["--acme-dns=a.test=ovh:s", "--http-proxy-protocol=::1"])
def test_setting_is_not_sent_to_a_manager_that_would_ignore_it(shop, option):
    shop.claim_version("0.3.0")
    before = shop.cluster.get("/swarm")
    flag = option.partition("=")[0]
    assert f"would ignore {flag}" in shop.run(f"update --encrypt {option}", 1).err
    assert shop.cluster.get("/swarm") == before
    shop.run(f"update {flag}=")


@pytest.fixture
def lego(monkeypatch):
    """By machine: the outcome of a trial of the program lego, unless that succeeds."""
    verdicts = {}

    async def try_lego(*_):
        return verdicts.get(here().name, LegoVerdict())

    monkeypatch.setattr(lego_check, "check", try_lego)
    return verdicts


def test_a_repeated_acme_dns_option_keeps_all_domains_also_with_an_older_manager(shop):
    shop.claim_version("0.4.0")
    for name in "st":
        shop.run(f"secret create {name} -", stdin="TOKEN=1")
    shop.run("update --acme-dns a.test=ovh:s --acme-dns b.test=desec:t")
    assert settings(shop.cluster)["swarmlet.acme.dns"] == "a.test=ovh:s,b.test=desec:t"


def test_an_acme_dns_setting_that_fails_on_a_manager_is_refused_only_if_it_has_changed(
    make_cluster, lego
):
    cluster = make_cluster(managers=3)
    cluster.ok("secret", "create", "s", "-", stdin="TOKEN=1")
    cluster.machines["n3"].kill()
    cluster.machines["n3"].is_enabled = False
    update = ("update", "--acme-dns", "a.test=ovh:s")
    lego["n2"] = LegoVerdict(problem="no provider")
    refused = cluster.run(*update)
    assert refused.status == 1
    assert "a.test, on n2: no provider" in refused.err
    assert "swarmlet.acme.dns" not in settings(cluster)

    lego["n2"] = LegoVerdict(image="lego:5")
    said = cluster.ok(*update).err
    assert "on n2: orders use the image lego:5" in said
    assert "on n3: not checked" in said
    assert settings(cluster)["swarmlet.acme.dns"] == "a.test=ovh:s"

    lego["n2"] = LegoVerdict(problem="no provider")
    assert "a.test, on n2: no provider" in cluster.ok(*update).err
