"""Two profiles may publish one port, which leads to the service that runs."""

import pytest

PROFILES = """
services:
  dev: {image: "app:latest", profiles: [dev], ports: ["8080:80"]}
  prod: {image: "app:latest", profiles: [prod], ports: ["8080:81"]}
"""


@pytest.fixture
def switched(compose, shop):
    shop.write(PROFILES)
    compose("--profile dev up -d")
    compose("--profile dev stop")
    compose("--profile prod up -d")


def forwarded(cluster):
    """The services to which the node forwards port 8080."""
    cluster.sleep(1)
    records = cluster.machines["n1"].membership.agent.forwarder.tables.services.values()
    return [record.name for record in records for port in record.ports if port.published == 8080]


def test_the_port_follows_the_profile_that_runs(compose, shop, cluster, switched):
    assert forwarded(cluster) == ["shop_prod"]
    compose("--profile prod stop")
    compose("--profile dev start")
    assert forwarded(cluster) == ["shop_dev"]
    shop.run("service rm shop_dev")
    assert forwarded(cluster) == ["shop_prod"]


@pytest.mark.parametrize("line", ["compose --profile dev up -d", "service start shop_dev"])
def test_the_other_one_does_not_start_meanwhile(shop, cluster, switched, line):
    result = cluster.run(*line.split())
    assert result.status != 0
    assert "shop_prod" in result.err
    assert "8080" in result.err
    assert shop.service("dev")["Stopped"]
    assert forwarded(cluster) == ["shop_prod"]


def test_a_running_service_keeps_its_port(compose, shop):
    shop.write(PROFILES)
    compose("--profile dev up -d")
    assert "port 8080/tcp of shop_prod is taken by shop_dev" in compose("up -d prod", 8).err
    assert "has published port 8080/tcp already" in compose("up -d dev prod", 8).err


def test_a_stopped_service_keeps_its_port_against_other_stacks(compose, cluster, switched):
    compose("--profile prod stop")
    label = "--label=com.docker.stack.namespace=blog"
    result = cluster.run("service", "create", "-d", "--name=blog_web", label, "-p8080:80", "app:1")
    assert "port '8080' is already in use" in result.err
