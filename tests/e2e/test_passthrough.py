"""Requests that do not concern the cluster pass through to the local engine unchanged."""

import os
import subprocess

import pytest

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, diagnosed, eventually
from tests.e2e.terminal import exit_status_of_a_shell


@pytest.fixture(scope="module")
def cluster(make_shared_playground):
    """One manager and one worker; the engine of each is behind swarmlet's socket."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SWARMLET_API_ADDR", "0.0.0.0:2376")
        playground = make_shared_playground(managers=1, workers=1)
        with diagnosed(playground):
            cluster = Cluster(playground)
            cluster.use_patient_timers()
            yield cluster


def test_docker_run_passes_output_and_exit_status_through(cluster):
    """This works on a worker too, since only cluster commands need a manager."""
    for host in ("m1", "w1"):
        done = cluster.docker(
            host, "run", "--rm", IMAGE, "sh", "-c", "echo out; echo err >&2; exit 7", check=False
        )
        assert (done.returncode, done.stdout, done.stderr) == (7, "out\n", "err\n")


def test_standard_input_reaches_a_container(cluster):
    text = "".join(f"line {number}\n" for number in range(20_000))
    done = cluster.docker("w1", "run", "--rm", "-i", IMAGE, "cat", stdin=text)
    assert done.stdout == text


def test_ps_logs_exec_and_rm_work_for_a_local_container(cluster):
    cluster.docker("w1", "run", "-d", "--name=box", IMAGE, "sh", "-c", "echo hello; sleep 1000")
    assert "box" in cluster.docker("w1", "ps", "--format={{.Names}}").stdout.split()
    eventually(lambda: cluster.docker("w1", "logs", "box").stdout == "hello\n", "its log")
    assert cluster.docker("w1", "exec", "-i", "box", "cat", stdin="fed").stdout == "fed"
    done = cluster.docker("w1", "exec", "box", "sh", "-c", "exit 9", check=False)
    assert done.returncode == 9
    assert "Engine:" in cluster.docker("w1", "version").stdout
    cluster.docker("w1", "rm", "-f", "box")
    assert cluster.docker("w1", "inspect", "box", check=False).returncode == 1


def test_docker_exec_gives_a_local_container_a_terminal(cluster):
    cluster.docker("m1", "run", "-d", "--name=shell", IMAGE, *FOREVER)
    assert exit_status_of_a_shell(cluster, "m1", "shell") == 5
    cluster.docker("m1", "rm", "-f", "shell")


def test_containers_of_tasks_are_ordinary_containers(cluster):
    """They have Docker Swarm's names and labels, so existing tools find them."""
    cluster.create("web", "--constraint=node.role==worker", "--container-label=a=b")
    [task] = cluster.wait_running("web", 1)
    name = f"web.1.{task['ID']}"
    shown = cluster.docker("w1", "ps", "--filter=label=a=b", "--format={{.Names}}").stdout
    assert shown == f"{name}\n"
    assert cluster.docker("w1", "exec", name, "echo", "in").stdout == "in\n"
    labels = cluster.inspect("w1", name)["Config"]["Labels"]
    assert labels["com.docker.swarm.task.name"] == name
    assert labels["com.docker.swarm.node.id"] == task["NodeID"]
    cluster.remove("web")


def test_engine_commands_work_over_tcp_with_a_client_certificate(cluster, tmp_path):
    """Covers streams, terminals and large bodies, and a restart of the daemon."""
    certs = tmp_path / "certs"
    cluster.swarmlet("m1", "client", "create", "ci", "--out", str(certs))
    host = f"tcp://{cluster.address('m1')}:2376"
    there = {"DOCKER_HOST": host, "DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(certs)}

    def docker(*words: str, stdin: bytes = b"") -> bytes:
        environment = {**os.environ, **there}
        done = subprocess.run(
            ["docker", *words],
            input=stdin,
            capture_output=True,
            check=False,
            env=environment,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    text = b"".join(b"line %d\n" % number for number in range(20_000))
    assert docker("run", "--rm", "-i", IMAGE, "cat", stdin=text) == text
    assert len(docker("save", IMAGE)) > 1_000_000
    docker("load", stdin=docker("save", IMAGE))
    docker("run", "-d", "--name=far", IMAGE, *FOREVER)
    assert exit_status_of_a_shell(cluster, "m1", "far", there) == 5
    cluster.playground.stop_daemon("m1")
    cluster.playground.start_daemon("m1")
    docker("rm", "-f", "far")
    ours = cluster.swarmlet("m1", "--certs", str(certs), "-H", host, "node", "ls", "-q")
    assert len(ours.stdout.split()) == 2
    cluster.swarmlet("m1", "client", "rm", "ci")
    refused = cluster.swarmlet("m1", "--certs", str(certs), "-H", host, "node", "ls", check=False)
    assert refused.returncode == 7
