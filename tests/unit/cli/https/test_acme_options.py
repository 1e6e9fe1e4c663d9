"""``update`` reads the CA bundle from a file, and never stores a private key."""

import pytest
import trustme


def test_ca_bundle_is_read_from_its_file(cli, api, tmp_path):
    api.on("GET /swarm", {"Version": {"Index": 1}, "Spec": {}})
    api.on("POST /swarm/update", {})
    pem = trustme.CA().cert_pem.bytes().decode()
    (tmp_path / "ca.pem").write_text(f"\ufeffour CA\n{pem}")
    assert cli("update", "--acme-ca-bundle", str(tmp_path / "ca.pem")).status == 0
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["Labels"]["swarmlet.acme.ca-bundle"] == pem


def test_a_ca_bundle_that_is_missing_or_has_a_private_key_is_refused(cli, api, tmp_path):
    trustme.CA().issue_cert("a.test").private_key_and_cert_chain_pem.write_to_path(tmp_path / "key")
    for name, reason in (("none", "cannot be read"), ("key", "has a private key")):
        result = cli("update", "--acme-ca-bundle", str(tmp_path / name))
        assert (result.status, reason in result.err) == (2, True)
    assert not api.sent("POST /swarm/update")


@pytest.mark.parametrize("option", ["--acme-dns=a.de=ovh:s", "--http-proxy-protocol=::1"])
def test_setting_is_not_sent_to_a_manager_that_would_ignore_it(cli, api, option):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.3.0"}]})
    flag = option.partition("=")[0]
    assert f"would ignore {flag}" in cli("update", "--encrypt", option).err
    assert all(request.method == "GET" for request in api.requests)
    api.on("GET /swarm", {"Version": {"Index": 1}, "Spec": {}})
    api.on("POST /swarm/update", {})
    assert cli("update", flag, "").status == 0


def test_domains_of_a_repeated_option_are_all_kept(cli, api):
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.4.0"}]})
    api.on("GET /swarm", {"Version": {"Index": 1}, "Spec": {}})
    api.on("POST /swarm/update", {})
    assert cli("update", "--acme-dns", "a.de=ovh:s", "--acme-dns", "b.de=desec:t").status == 0
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["Labels"] == {"swarmlet.acme.dns": "a.de=ovh:s,b.de=desec:t"}


@pytest.mark.parametrize(
    ("stored", "verdict", "status", "words"),
    [
        ("", {"Problem": "no provider"}, 1, "a.de, on m2: no provider"),
        ("a.de=ovh:s", {"Problem": "no provider"}, 0, "a.de, on m2: no provider"),
        ("", {"Unchecked": "does not answer"}, 0, "on m2: not checked"),
        ("", {"Image": "lego:5"}, 0, "on m2: orders use the image lego:5"),
    ],
)
def test_only_a_changed_domain_that_a_manager_cannot_serve_is_refused(
    cli, api, stored, verdict, status, words
):
    api.on("GET /version", {})
    spec = {"Labels": {"swarmlet.acme.dns": stored}}
    api.on("GET /swarm", {"Version": {"Index": 1}, "Spec": spec})
    api.on("POST /swarm/update", {})
    api.on("POST /swarmlet/certificates/check-dns", {"m1": {}, "m2": verdict})
    result = cli("update", "--acme-dns", "a.de=ovh:s")
    assert (result.status, words in result.err) == (status, True)
    assert bool(api.sent("POST /swarm/update")) is (status == 0)
