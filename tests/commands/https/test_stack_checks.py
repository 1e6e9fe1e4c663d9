"""A stack with an unusable certificate is refused before anything is deployed."""

import trustme

from tests.fakes.certificates import leaf_with_issuer_url

STACK = """
services:
  web:
    image: app:1
    deploy:
      x-swarmlet:
        http: {hosts: [a.test], redirect-from: [www.a.test], port: 80, tls: "secret:site"}
secrets:
  site: {file: site.pem}
"""


def write_stack(folder, *names):
    leaf = trustme.CA().issue_cert(*names)
    leaf.private_key_and_cert_chain_pem.write_to_path(folder / "site.pem")
    (folder / "stack.yml").write_text(STACK)
    return str(folder / "stack.yml")


def test_certificate_that_lacks_a_name_stops_the_deployment_with_its_line(shop):
    write_stack(shop.folder, "a.test")
    with shop.unchanged():
        result = shop.run("stack deploy -c stack.yml shop", 8)
    assert "stack.yml:9:" in result.err
    assert "its certificate is for a.test, not for www.a.test" in result.err


def test_certificate_for_all_names_is_accepted(cli, tmp_path):
    result = cli("stack", "validate", write_stack(tmp_path, "a.test", "*.a.test"))
    assert (result.status, "cannot use" in result.err) == (0, False)


def test_certificate_without_its_intermediate_is_refused(cli, tmp_path):
    stack = write_stack(tmp_path, "a.test")
    (tmp_path / "site.pem").write_bytes(leaf_with_issuer_url("a.test", "www.a.test")[0])
    assert "lacks the certificate of its issuer" in cli("stack", "validate", stack).err
