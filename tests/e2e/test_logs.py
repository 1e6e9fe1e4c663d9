"""Logs of services through the stock client: from all nodes, of later tasks too."""

import os
import subprocess
from typing import Self

import pytest
from swarmlet.model.json_types import Json

from tests.e2e.cluster import FOREVER, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (2, 1)

#: A command that writes a line to stdout and to stderr, and keeps running.
TALK = ("sh", "-c", f"hostname; echo oops >&2; {FOREVER[2]}")


@pytest.fixture(scope="module")
def cluster(hosts):
    """The module's cluster without clean-up, since tests only read the service ``web``."""
    return hosts


@pytest.fixture(scope="module")
def web(cluster):
    """Run a service ``web`` with a task on each node; returns the hosts by container id."""
    cluster.create("web", "--replicas=3", "--replicas-max-per-node=1", command=TALK)
    cluster.wait_running("web", 3)
    wait_logged(cluster, "web", 2)
    return {container["Id"][:12]: container["Host"] for container in cluster.containers("web")}


def wait_logged(cluster, service, count):
    """Wait until each container has logged so many lines: a task runs before it has written."""

    def logged(container):
        done = cluster.engine(container["Host"], "logs", container["Id"])
        return (done.stdout + done.stderr).count("\n") == count

    eventually(lambda: all(map(logged, cluster.containers(service))), f"{service} has logged")


def lines(text: str) -> list[str]:
    return sorted(line.rpartition("| ")[2] for line in text.splitlines())


def test_any_manager_shows_the_logs_of_all_nodes(cluster, web):
    assert len(set(web.values())) == 3
    for manager in ("m1", "m2"):
        done = cluster.docker(manager, "service", "logs", "web")
        assert lines(done.stdout) == sorted(web)
        assert lines(done.stderr) == ["oops"] * 3
        for line in done.stdout.splitlines():
            name, _, host = line.partition(" ")[0].partition("@")
            assert name.startswith("web.")
            assert host == web[line.rpartition("| ")[2]]


def test_service_logs_support_raw_tail_since_and_timestamps(cluster, web):
    output = cluster.docker("m1", "service", "logs", "--raw", "--timestamps", "web").stdout
    (time, name), *_ = sorted(line.split() for line in output.splitlines())
    assert time.endswith("Z")
    assert name in web
    assert cluster.docker("m1", "service", "logs", "--raw", "--tail=0", "web").stdout == ""
    for since, count in (("10m", 3), ("2100-01-01T00:00:00Z", 0)):
        shown = cluster.docker("m1", "service", "logs", "--raw", f"--since={since}", "web").stdout
        assert len(shown.splitlines()) == count


def test_swarmlet_service_logs_prefix_lines_with_short_task_names(cluster, web):
    done = cluster.swarmlet("m2", "service", "logs", "web")
    heads = {f"web.{t['Slot']}@{web[_container(t)]}": _container(t) for t in cluster.running("web")}
    assert lines(done.stdout) == sorted(web)
    assert {line.partition(" | ")[0].strip(): line[-12:] for line in done.stdout.splitlines()} == (
        heads
    )
    # Two streams, so either line may be the last one.
    assert cluster.swarmlet("m1", "task", "logs", "web.2", "--tail", "2").stderr == "oops\n"
    assert cluster.swarmlet("m1", "service", "logs", "--since", "0s", "web").stdout == ""


def _container(task: Json) -> str:
    return str(task["Status"]["ContainerStatus"]["ContainerID"][:12])


def test_logs_of_a_single_task_are_read_from_any_node(cluster, web):
    outputs = [
        cluster.docker("m2", "service", "logs", "--raw", task["ID"]).stdout.strip()
        for task in cluster.running("web")
    ]
    assert sorted(outputs) == sorted(web)


def test_following_logs_includes_tasks_that_start_later(cluster):
    cluster.create("more", "--replicas=3", command=TALK)
    first = set(map(_container, cluster.wait_running("more", 3)))
    with Follower(cluster, "more") as follower:
        eventually(lambda: first <= set(follower.shown()), "all of now are shown")
        cluster.docker("m1", "service", "scale", "-d", "more=4")
        later = set(map(_container, cluster.wait_running("more", 4)))
        eventually(lambda: later <= set(follower.shown()), "the one of later is shown")
        assert sorted(later) == sorted(follower.shown())  # each once


def test_logs_of_tasks_with_a_terminal_are_shown(cluster):
    cluster.create("tty", "--tty", "--replicas=2", command=("sh", "-c", f"hostname; {FOREVER[2]}"))
    cluster.wait_running("tty", 2)
    wait_logged(cluster, "tty", 1)
    names = sorted(container["Id"][:12] for container in cluster.containers("tty"))
    shown = cluster.docker("m1", "service", "logs", "--raw", "tty").stdout
    assert sorted(shown.split()) == names


def test_logs_outlive_a_scale_down_an_update_a_killed_daemon_and_their_service(cluster):
    script = "trap 'echo bye $(hostname); exit' TERM; echo hello $(hostname); sleep 9999 & wait"
    cluster.create("gone", "--replicas=3", command=("sh", "-c", script))
    names = set(map(_container, cluster.wait_running("gone", 3)))
    wait_logged(cluster, "gone", 1)
    (container, *_) = cluster.containers("gone")
    config = cluster.inspect(container["Host"], container["Id"])["HostConfig"]["LogConfig"]
    assert config["Config"] == {"max-size": "10485760", "max-file": "5"}

    cluster.docker("m1", "service", "scale", "-d", "gone=1")
    cluster.bounce_daemon("w1", kill=True)
    cluster.wait_connected()
    cluster.swarmlet("m1", "service", "update", "--force", "gone")
    (last,) = cluster.wait_running("gone", 1)
    wait_logged(cluster, "gone", 1)
    stock = cluster.docker("m2", "service", "logs", "gone")
    assert {f"bye {name}" for name in names} <= set(lines(stock.stdout))
    assert stock.stderr == ""

    cluster.remove("gone")
    cluster.wait_no_containers("gone")
    done = cluster.swarmlet("m2", "service", "logs", "--raw", "--timestamps", "gone")
    times, texts = zip(*(line.split(" ", 1) for line in done.stdout.splitlines()), strict=True)
    assert (list(times), done.stderr) == (sorted(times), "")
    assert len(set(texts)) == len(texts)
    names.add(_container(last))
    assert {f"{word} {name}" for word in ("hello", "bye") for name in names} <= set(texts)
    found = cluster.swarmlet("m1", "task", "logs", "--grep", "bye", last["ID"])
    assert found.stdout == f"bye {_container(last)}\n"


def test_service_logs_on_a_worker_fail_with_not_a_manager(cluster, web):
    done = cluster.docker("w1", "service", "logs", "web", check=False)
    assert "This node is not a swarm manager" in done.stderr


@pytest.mark.spoils_cluster
def test_service_logs_report_a_node_that_is_down(cluster, web):
    """The available logs are shown, with an error that says that some are missing."""
    cluster.use_default_timers()
    cluster.playground.kill("w1")
    cluster.wait_state("w1", "down")
    done = cluster.docker("m1", "service", "logs", "--raw", "--no-trunc", "web", check=False)
    there = {name for name, host in web.items() if host != "w1"}
    assert there <= set(done.stdout.split())
    assert "some logs could not be retrieved" in done.stderr
    assert "is down" in done.stderr


class Follower:
    """A client that follows a log."""

    def __init__(self, cluster: Cluster, service: str) -> None:
        argv, environ = cluster.playground.command_on(
            "m2", ["docker", "service", "logs", "--raw", "--follow", service]
        )
        self._process = subprocess.Popen(
            argv, env=environ, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        assert self._process.stdout
        self._output = self._process.stdout
        os.set_blocking(self._output.fileno(), False)
        self._seen = b""

    def shown(self) -> list[str]:
        """Return the words that the client has printed so far."""
        self._seen += self._output.read() or b""
        return self._seen.decode().split()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()
