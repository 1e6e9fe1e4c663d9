"""The stock client replaces the CA."""

import re

import pytest

from tests.e2e.cluster import Cluster

HOSTS = (2, 1)


def root(cluster: Cluster, host: str = "m1") -> str:
    return cluster.docker(host, "swarm", "ca").stdout.strip()


def token(cluster: Cluster, host: str = "m1") -> str:
    return cluster.docker(host, "swarm", "join-token", "-q", "worker").stdout.strip()


def join(cluster: Cluster, host: str, secret: str, *, via: str, check: bool = True) -> str:
    addresses = ["--advertise-addr", cluster.address(host), cluster.address(via)]
    done = cluster.docker(host, "swarm", "join", "--token", secret, *addresses, check=check)
    return done.stdout + done.stderr


@pytest.mark.spoils_cluster
def test_the_stock_client_replaces_the_ca(cluster):
    """The client waits for all nodes and prints the new root. Old tokens get a clear error."""
    before, old = root(cluster), token(cluster)
    output = cluster.docker("m2", "swarm", "ca", "--rotate").stdout
    assert "desired root digest" in output
    assert output.strip().endswith(root(cluster))
    assert root(cluster).startswith("-----BEGIN CERTIFICATE-----")
    assert root(cluster) != before
    assert token(cluster).split("-")[2] != old.split("-")[2]
    cluster.docker("w1", "swarm", "leave")
    refused = join(cluster, "w1", old, via="m1", check=False)
    assert re.search("an earlier CA", refused), refused
    join(cluster, "w1", token(cluster), via="m1")
