"""Certificates from Pebble inside a playground, from the own CA, and from a stack's secret."""

import os
import socket
import ssl
import sys
from contextlib import suppress

import pytest
import trustme
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import IMAGE, eventually
from tests.fakes.pebble import run_pebble
from tests.needs import needs

pytestmark = needs("haproxy")

HOSTS = (3, 1)
OPTIONS = PlaygroundOptions(nat=(("w1",),))

STACK = f"""
services:
  web:
    image: {IMAGE}
    command: httpd -f -p 8080
    init: true
    deploy:
      x-swarmlet:
        http: {{hosts: [own.example.com], port: 8080, tls: "secret:site"}}
secrets:
  site: {{file: site.pem}}
"""

FETCH = (
    "import ssl, sys, urllib.request as r;"
    "print(r.urlopen(sys.argv[1], context=ssl.create_default_context(cafile=sys.argv[2]))"
    ".read().decode())"
)


def wait_trusted(cluster, name, root):
    """Wait until every host shows a certificate for the name that the root verifies."""
    context = ssl.create_default_context(cadata=root)

    def is_trusted():
        with suppress(OSError):
            for host in cluster.hosts:
                with socket.create_connection((cluster.address(host), 443), 5) as connection:
                    context.wrap_socket(connection, server_hostname=name).close()
            return True

    eventually(is_trusted, f"all hosts serve {name}")


def test_changed_file_of_a_stack_replaces_the_certificate_and_a_bad_one_is_refused(
    cluster, tmp_path
):
    (tmp_path / "stack.yml").write_text(STACK)
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", str(tmp_path / "stack.yml"), "own")
    for _ in range(2):
        authority = trustme.CA()
        leaf = authority.issue_cert("*.example.com")
        leaf.private_key_and_cert_chain_pem.write_to_path(tmp_path / "site.pem")
        cluster.swarmlet("m1", *deploy)
        wait_trusted(cluster, "own.example.com", authority.cert_pem.bytes().decode())
    leaf.cert_chain_pems[0].write_to_path(tmp_path / "site.pem")
    assert "it has no private key" in cluster.swarmlet("m1", *deploy, check=False).stderr
    wait_trusted(cluster, "own.example.com", authority.cert_pem.bytes().decode())
    cluster.swarmlet("m1", "stack", "rm", "--yes", "own")


@pytest.mark.spoils_cluster
@needs("pebble")
def test_leader_killed_during_orders_leaves_one_certificate_for_each_name(cluster, tmp_path):
    names = [f"n{number}.shop.example.com" for number in range(6)]
    route = (f"--http-hosts={','.join(names)}", "--http-port=8080")
    create = ("service", "create", "--detach", "--no-resolve-image", "--replicas=0", "--name=web")
    cluster.swarmlet("m1", *create, *route, IMAGE)
    eventually(
        lambda: "ready" in cluster.swarmlet("m1", "certificate", "ls").stdout, "it is signed"
    )
    wait_trusted(cluster, names[0], cluster.swarmlet("m1", "certificate", "root").stdout)

    leader = cluster.leader()
    other = cluster.other_managers(leader)[0]
    inside = ("nsenter", f"--net=/run/netns/{cluster.playground.layout.host(other).netns}")
    address = cluster.address(other)
    with run_pebble(tmp_path, http_port=80, address=address, target=address, prefix=inside) as ca:
        eventually(lambda: ca.is_listening, "Pebble listens")
        bundle = tmp_path / "ca.pem"
        bundle.write_text(ca.ca_bundle)
        settings = (f"--acme-directory={ca.directory}", f"--acme-ca-bundle={bundle}")
        cluster.swarmlet(other, "update", *settings)
        eventually(lambda: ca.orders, "the first order")
        cluster.playground.stop_daemon(leader, kill=True)
        cluster.wait_leader(other, other_than=leader)
        cluster.playground.start_daemon(leader)
        fetch = (sys.executable, "-c", FETCH, f"{ca.management}/roots/0", os.fspath(bundle))
        root = cluster.playground.run(other, *fetch).stdout
        for name in names:
            wait_trusted(cluster, name, root)
        assert (ca.orders, ca.certificates) == (len(names), len(names))
    assert not any("PRIVATE KEY" in cluster.log(host) for host in cluster.hosts)
