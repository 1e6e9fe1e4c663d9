"""Images from a registry: every node runs the recorded digest, and receives the login."""

import json

import pytest
from swarmlet.cli.service.logins import auth_header

from tests.e2e import registry
from tests.e2e.cluster import FOREVER, Cluster, eventually, has_on_disk

#: Managers and workers of its playground.
HOSTS = (1, 2)

STACK = """\
services:
  app:
    image: {image}
    entrypoint: ["sleep", "100000"]
    stop_grace_period: 0s
"""


@pytest.fixture(scope="module")
def cluster(hosts):
    """The module's cluster, without a clean-up between its tests."""
    return hosts


@pytest.fixture(autouse=True)
def nobody(tmp_path, monkeypatch):
    """Use an empty Docker config, so that the user's registry logins have no effect."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "nobody"))


def image_of(cluster: Cluster, service: str) -> str:
    spec = cluster.client("m1").get(f"/services/{service}")["Spec"]
    return str(spec["TaskTemplate"]["ContainerSpec"]["Image"])


def words(cluster: Cluster, service: str, count: int) -> set[str]:
    """Wait until all tasks have the service's current image; returns their /word contents."""
    eventually(
        lambda: (
            {task["Spec"]["ContainerSpec"]["Image"] for task in cluster.wanted(service)}
            == {image_of(cluster, service)}
        ),
        f"the tasks of {service} have its image",
    )
    cluster.wait_running(service, count)
    return {
        cluster.engine(c["Host"], "exec", c["Id"], "cat", "/word", check=False).stdout.strip()
        for c in cluster.wait_containers(service, count)
    }


def test_every_node_runs_the_recorded_digest_though_the_tag_moved(cluster, tmp_path):
    """For both clients. An update resolves the tag again; --resolve-image=changed does not."""
    with registry.running(cluster.playground.record.gateway, tmp_path) as reg:
        image = f"{reg.address}/app:v1"
        first = reg.push(cluster, "app:v1", "one")
        options = ("-d", "--replicas-max-per-node=1", image, *FOREVER)
        assert not cluster.swarmlet("m1", "service", "create", "--name=ours", *options).stderr
        done = cluster.docker("m1", "service", "create", "--name=stock", *options)
        assert "could not be accessed" not in done.stderr
        file = tmp_path / "stack.yml"
        file.write_text(STACK.format(image=image))
        deploy = ("stack", "deploy", "-d", "-c", str(file), "shop")
        cluster.swarmlet("m1", *deploy)
        services = ("ours", "stock", "shop_app")
        assert {image_of(cluster, name) for name in services} == {f"{image}@{first}"}
        started = {c["Id"] for name in services for c in cluster.wait_containers(name, 1)}

        second = reg.push(cluster, "app:v1", "two")
        assert second != first
        for name in ("ours", "stock"):
            cluster.swarmlet("m1", "service", "scale", "-d", f"{name}=3")
            assert words(cluster, name, 3) == {"one"}
        done = cluster.swarmlet("m1", *deploy, "--resolve-image=changed")
        assert "unchanged" in done.stderr
        assert started <= {c["Id"] for c in cluster.containers()}

        update = ("service", "update", "-d", "--replicas=1", "--image", image, "ours")
        cluster.swarmlet("m1", *update)
        assert image_of(cluster, "ours") == f"{image}@{second}"
        eventually(lambda: words(cluster, "ours", 1) == {"two"}, "the update asked anew")
        assert words(cluster, "stock", 3) == {"one"}

    [app] = cluster.containers("shop_app")
    done = cluster.swarmlet("m1", *deploy)  # the registry is gone: what runs goes on
    assert done.stderr.count(f"image {image} could not be accessed on a registry") == 1
    assert "unchanged" in done.stderr
    assert [c["Id"] for c in cluster.containers("shop_app")] == [app["Id"]]
    cluster.remove_all()


def test_a_login_reaches_the_nodes_that_pull(cluster, tmp_path, monkeypatch):
    """Without the login, both resolving the digest and pulling the image fail."""
    with registry.running(cluster.playground.record.gateway, tmp_path, login=True) as reg:
        image = f"{reg.address}/private:v1"
        folder = reg.login(tmp_path / "somebody")
        monkeypatch.setenv("DOCKER_CONFIG", str(folder))
        digest = reg.push(cluster, "private:v1", "secret")
        create = ("service", "create", "-d", "--mode=global")

        done = cluster.swarmlet("m1", *create, "--name=denied", image, *FOREVER)
        assert done.stderr.count("could not be accessed on a registry") == 1
        assert image_of(cluster, "denied") == image
        eventually(
            lambda: any(
                "basic auth" in task["Status"].get("Err", "") for task in cluster.tasks("denied")
            ),
            "a task says that the registry wants a login",
            seen=lambda: [task["Status"] for task in cluster.tasks("denied")],
        )
        cluster.remove("denied")

        login = "--with-registry-auth"
        assert not cluster.swarmlet("m1", *create, login, "--name=ours", image, *FOREVER).stderr
        cluster.docker("m1", *create, login, "--name=stock", image, *FOREVER)
        for name in ("ours", "stock"):
            assert image_of(cluster, name) == f"{image}@{digest}"
            assert words(cluster, name, 3) == {"secret"}

        kept = auth_header(image)["X-Registry-Auth"]
        assert not any(has_on_disk(cluster, host, kept) for host in cluster.hosts)
        reg.push(cluster, "private:v2", "newer")
        monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "nobody"))
        newer = f"{reg.address}/private:v2"  # the update is made without the login
        change = ("--update-parallelism=0", "--image", newer, "ours")
        cluster.docker("m1", "service", "update", "-d", *change)
        eventually(lambda: words(cluster, "ours", 3) == {"newer"}, "nodes pull with the old login")
        assert not any(kept in json.dumps(cluster.get("m1", p)) for p in ("/services", "/tasks"))
        cluster.remove_all()
