"""Tools that get a viewer's socket by a label find what they need, and no values."""

import json
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest
from swarmlet.runtime.clock import SECOND, wall_clock

from tests.e2e.cluster import IMAGE, Cluster, Done, eventually
from tests.e2e.test_traefik import SOCKET, answers, mounted, program, run_page, run_traefik

__all__ = ["program"]

HOSTS = (1, 1)

LABEL = "--container-label=swarmlet.viewer-socket=true"
VALUE = "hunter2"


def socket_in(cluster: Cluster, host: str, service: str) -> str:
    """The path, from this machine, of the socket in a service's container."""
    [container] = eventually(lambda: cluster.containers_on(host, service), "the container")
    return f"/proc/{cluster.inspect(host, container['Id'])['State']['Pid']}/root{SOCKET}"


def docker_at(socket: str, *words: str) -> Done:
    argv = ["docker", "-H", f"unix://{socket}", *words]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60)


def test_a_log_shipper_on_a_worker_reads_logs_and_events_but_no_values(cluster):
    on_worker = "--constraint=node.role==worker"
    talk = ("sh", "-c", "echo hello; exec sleep 1000")
    cluster.create("app", on_worker, "--init", f"--env=PASSWORD={VALUE}", command=talk)
    cluster.create("shipper", on_worker, LABEL, f"--mount=type=bind,src={SOCKET},dst={SOCKET}")
    cluster.wait_running("app", 1)
    socket = socket_in(cluster, "w1", "shipper")
    [app] = docker_at(socket, "ps", "-q", "--filter=name=app").stdout.split()
    cluster.docker("w1", "exec", app, "echo", VALUE)

    assert docker_at(socket, "logs", app).stdout == "hello\n"
    past = ("events", "--since=10m", f"--until={wall_clock() / SECOND:.6f}")
    assert VALUE in cluster.docker("w1", *past).stdout
    events = docker_at(socket, *past).stdout
    details = docker_at(socket, "container", "inspect", app).stdout
    assert "container start" in events
    assert "PASSWORD" in details
    assert VALUE not in events + details
    for words in (("run", IMAGE, "true"), ("exec", app, "true"), ("cp", f"{app}:/bin/sh", "-")):
        assert "viewer's rights" in docker_at(socket, *words).stderr
    refusals = cluster.swarmlet("m1", "audit", "-f", "result=refused", "--format={{.Client}}")
    assert {name.partition(".")[0] for name in refusals.stdout.split()} == {"shipper"}

    cluster.bounce_daemon("w1", kill=True)
    eventually(lambda: docker_at(socket, "logs", app).stdout == "hello\n", "the new socket")
    assert "viewer's rights" in docker_at(socket, "rm", "-f", app).stderr

    cluster.remove("shipper")
    folder = Path(cluster.playground.layout.host("w1").socket).with_suffix(".ro")
    eventually(lambda: not any(folder.iterdir()), "the socket is gone")


def test_traefik_routes_with_a_viewer_socket(cluster, program):
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    run_traefik(cluster, program, "--providers.swarm.refreshseconds=1", options=(LABEL,))
    run_page(cluster, "one")
    eventually(lambda: len(answers(cluster, "one")) == 2, "both tasks of one.example")
    assert "viewer's rights" in docker_at(socket_in(cluster, "m1", "traefik"), "swarm", "ca").stderr


def test_prometheus_as_an_unprivileged_user_discovers_nodes_services_and_tasks(cluster, tmp_path):
    if (prometheus := shutil.which("prometheus")) is None:
        pytest.skip("needs prometheus: apt-get install prometheus")
    roles = ("nodes", "services", "tasks")
    jobs = [
        {
            "job_name": role,
            "dockerswarm_sd_configs": [
                {"host": f"unix://{SOCKET}", "role": role, "refresh_interval": "1s"}
            ],
            "relabel_configs": [{"action": "drop", "source_labels": ["job"]}],  # scrape nothing
        }
        for role in roles
    ]
    settings = tmp_path / "prometheus.yml"
    settings.write_text(json.dumps({"scrape_configs": jobs}))
    settings.chmod(0o644)
    libraries = [Path(name) for name in ("/lib64", "/lib/x86_64-linux-gnu", "/usr/lib")]
    cluster.swarmlet(
        "m1", "service", "create", "--detach", "--no-resolve-image", "--name=prometheus",
        "--viewer-socket", "--user=65534", "--constraint=node.role==manager", "--publish=9090:9090",
        "--mount=type=tmpfs,dst=/data", mounted(settings, "/settings.yml"),
        mounted(Path(prometheus), "/prometheus"),
        *(mounted(path, str(path)) for path in libraries if path.exists()),
        IMAGE, "/prometheus", "--config.file=/settings.yml", "--storage.tsdb.path=/data",
    )  # fmt: skip

    def discovered() -> bool:
        try:
            url = f"http://{cluster.address('m1')}:9090/api/v1/targets"
            with urllib.request.urlopen(url, timeout=10) as response:
                targets = json.load(response)["data"]["droppedTargets"]
        except OSError:
            return False
        return {target["discoveredLabels"]["job"] for target in targets} == set(roles)

    eventually(discovered, "targets of all three roles")
