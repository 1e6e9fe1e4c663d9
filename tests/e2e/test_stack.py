"""Stack files through our command line, on real engines."""

import json
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (1, 2)

STACK = """\
services:
  web:
    image: busybox:lab
    command: ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1000 & wait $$!; done"]
    environment:
      COLOUR: blue
    deploy:
      replicas: 3
      resources:
        limits: {memory: 64M}
      restart_policy: {condition: any, delay: 1s}
      update_config: {parallelism: 0, monitor: 1s}
  agent:
    image: busybox:lab
    command: ["sleep", "100000"]
    stop_grace_period: 0s
    deploy:
      mode: global
      placement:
        constraints: ["node.role == worker"]
"""


@pytest.fixture(scope="module")
def cluster(hosts):
    """The module's cluster, without a clean-up between its tests."""
    return hosts


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "stack.yml"
    path.write_text(STACK)
    return path


def deploy(cluster: Cluster, file: Path, *, check: bool = True) -> tuple[int, str]:
    done = cluster.swarmlet("m1", "stack", "deploy", "-c", str(file), "shop", check=check)
    return done.returncode, done.stdout + done.stderr


def test_a_stack_is_deployed_shown_deployed_again_and_removed(cluster, file):
    """Deploying again changes nothing, and a changed file updates only the changed service."""
    deploy(cluster, file)
    cluster.wait_running("shop_web", 3)
    cluster.wait_running("shop_agent", 2)
    shown = cluster.swarmlet("m1", "stack", "ps", "shop").stdout
    assert "shop_web.1" in shown
    assert cluster.swarmlet("m1", "stack", "ls").stdout.split()[-2:] == ["shop", "2"]
    started, versions = cluster.started(), spec_versions(cluster)

    deploy(cluster, file)
    assert spec_versions(cluster) == versions
    assert cluster.started() == started

    file.write_text(STACK.replace("blue", "green"))
    deploy(cluster, file)
    eventually(
        lambda: all(
            "COLOUR=green" in cluster.inspect(c["Host"], c["Id"])["Config"]["Env"]
            for c in cluster.wait_containers("shop_web", 3)
        ),
        "the new environment is everywhere",
    )
    agents = {c["Id"] for c in cluster.containers("shop_agent")}
    assert agents <= started.keys()

    cluster.swarmlet("m1", "stack", "rm", "--yes", "shop")
    assert cluster.client("m1").get("/services") == []
    cluster.wait_no_containers("")


def test_a_stack_is_stopped_started_and_restarted(cluster, file):
    def containers() -> set[str]:
        return {c["Id"] for name in ("shop_web", "shop_agent") for c in cluster.containers(name)}

    deploy(cluster, file)
    versions = spec_versions(cluster)
    cluster.swarmlet("m1", "stop", "shop")
    assert containers() == set()
    assert "Stopped on purpose: shop_agent, shop_web" in cluster.swarmlet("m1", "status").stdout

    cluster.swarmlet("m1", "start", "shop")
    started = containers()
    assert (len(started), spec_versions(cluster)) == (5, versions)
    cluster.swarmlet("m1", "logs", "shop")

    cluster.swarmlet("m1", "restart", "shop_web")
    assert len(containers() - started) == 3
    actions = cluster.swarmlet("m1", "audit").stdout
    assert "service.stop" in actions
    assert "service.start" in actions
    cluster.swarmlet("m1", "stack", "rm", "--yes", "shop")
    cluster.wait_no_containers("")


def spec_versions(cluster: Cluster) -> dict[str, int]:
    services = cluster.client("m1").get("/services")
    return {service["ID"]: service["Version"]["Index"] for service in services}


@pytest.mark.parametrize(
    ("wrong", "expected"),
    [
        ("    imagee: busybox:lab\n", "imagee"),
        ("    deploy: {replicas: many}\n", "replicas"),
        ("    cpuset: 0-1\n", "cpuset"),
        ("   x: [\n", ""),
    ],
)
def test_an_invalid_stack_file_deploys_nothing_and_the_error_names_the_line(
    cluster, file, wrong, expected
):
    file.write_text(f"services:\n  good:\n    image: busybox:lab\n  bad:\n    image: b\n{wrong}")
    status, output = deploy(cluster, file, check=False)
    assert status == 8, output
    assert expected in output
    assert f"{file.name}:6" in output or "line 6" in output or "6:" in output, output
    assert cluster.client("m1").get("/services") == []


def test_removing_an_unknown_stack_fails_with_its_name(cluster):
    done = cluster.swarmlet("m1", "stack", "rm", "--yes", "nope", check=False)
    assert done.returncode == 3, done
    assert "nope" in done.stderr
    shown = cluster.swarmlet("m1", "--format", "json", "stack", "ls").stdout
    assert not [json.loads(line) for line in shown.splitlines()]
