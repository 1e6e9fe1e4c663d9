"""The stock client's exec, attach, cp and similar commands, for tasks on other nodes."""

import json
import subprocess
import sys

import pytest
from swarmlet.rpc.listener import UNACKNOWLEDGED_FOR

from tests.e2e.cluster import eventually
from tests.e2e.terminal import exit_status_of_a_shell

#: Managers and workers of its playground.
HOSTS = (2, 1)

#: A command that prints "alive" repeatedly, and exits on SIGTERM.
TALK = ("sh", "-c", "trap 'exit 0' TERM; while :; do echo alive; sleep 0.3; done")


@pytest.fixture
def cluster(hosts):
    """The module's cluster without clean-up, so that tests share one service."""
    return hosts


@pytest.fixture
def names(cluster):
    """The names that address a task on the worker: its id, its name and its container's id."""
    if not cluster.get("m1", "/services"):
        cluster.create("web", "--constraint=node.hostname==w1", command=TALK)
    [task] = cluster.wait_running("web", 1)
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    return {
        "task": task["ID"],
        "name": f"web.1.{task['ID']}",
        "container": container,
        "short": container[:12],
    }


def test_docker_exec_runs_in_a_task_on_another_node(cluster, names):
    """Output, errors and exit status arrive through any manager, by any of the task's names."""
    for manager in ("m1", "m2"):
        for name in names.values():
            line = "hostname; echo oops >&2; exit 7"
            done = cluster.docker(manager, "exec", name, "sh", "-c", line, check=False)
            assert (done.returncode, done.stdout, done.stderr) == (
                7,
                f"{names['short']}\n",
                "oops\n",
            )


def test_docker_exec_passes_large_input_and_its_eof_to_a_remote_task(cluster, names):
    text = "".join(f"line {number}\n" for number in range(20_000))
    done = cluster.docker("m1", "exec", "-i", names["task"], "cat", stdin=text)
    assert done.stdout == text


def test_output_of_a_remote_task_waits_for_a_reader_that_pauses(cluster, names):
    """The pause is longer than the timeout for unacknowledged data between nodes."""
    socket, size = cluster.playground.host("m1").socket, 60_000_000
    command = f"docker -H unix://{socket} exec {names['task']} head -c {size} /dev/zero"
    pipeline = f"{command} | (sleep {UNACKNOWLEDGED_FOR // 1000 + 4}; wc -c)"
    assert subprocess.check_output(["sh", "-c", pipeline], text=True, timeout=120) == f"{size}\n"


def test_docker_exec_gives_a_remote_task_a_terminal(cluster, names):
    assert exit_status_of_a_shell(cluster, "m1", names["task"]) == 5


def test_every_manager_reports_the_resource_usage_of_tasks(cluster, names):
    """The task's node reads usage from the kernel; ``stats`` selects tasks by service name."""
    form = "{{.ID}} {{.Node}} {{.MemUsage}}"
    for manager in ("m1", "m2"):

        def known(manager: str = manager) -> list[str]:
            shown = cluster.swarmlet(manager, "stats", "--no-stream", "--format", form, "web")
            words = shown.stdout.split()
            return words if words[-1] != "-" else []

        task, node, memory = eventually(known, f"{manager} knows what the task uses")
        assert (task, node) == (names["task"], "w1")
        assert memory.endswith(("KiB", "MiB")), memory
    shown = b"".join(cluster.client("w1").stream("/swarmlet/metrics")).decode()
    assert 'swarmlet_task_memory_bytes{service="web",task="web.1"}' in shown
    leader = b"".join(cluster.client(cluster.wait_leader()).stream("/swarmlet/metrics")).decode()
    assert 'swarmlet_nodes{state="ready"} 3.0' in leader
    assert 'swarmlet_loop_decisions_total{loop="scheduler"}' in leader


def test_swarmlet_exec_runs_in_a_task_on_another_node(cluster, names):
    """It also accepts shorter task names, and allocates a terminal by default."""
    for name in ("web", "web.1", "web.w1", *names.values()):
        line = "hostname; echo oops >&2; exit 7"
        done = cluster.swarmlet("m2", "exec", name, "sh", "-c", line, check=False)
        assert (done.returncode, done.stdout, done.stderr) == (7, f"{names['short']}\n", "oops\n")
    text = "".join(f"line {number}\n" for number in range(20_000))
    assert cluster.swarmlet("m1", "exec", "-i", "web.1", "cat", stdin=text).stdout == text
    assert cluster.swarmlet("m1", "exec", "-i", "web.1", "true", stdin=text).returncode == 0
    ours = (sys.executable, "-m", "swarmlet", "exec")
    assert exit_status_of_a_shell(cluster, "m1", "web", client=ours) == 5
    missing = cluster.swarmlet("m1", "exec", "web", "no-such-program", check=False)
    assert missing.returncode in {126, 127}, "engines differ"
    own = cluster.swarmlet("w1", "exec", names["name"], "echo", "here")  # of a worker
    assert own.stdout == "here\n"


def test_inspect_top_logs_stats_and_cp_work_for_a_remote_task(cluster, names, tmp_path):
    task = names["task"]
    (shown,) = json.loads(cluster.docker("m1", "inspect", "--type=container", task).stdout)
    assert shown["Id"] == names["container"]
    assert "echo alive" in cluster.docker("m1", "top", task).stdout
    eventually(lambda: cluster.engine("w1", "logs", names["container"]).stdout, "it has logged")
    assert "alive" in cluster.docker("m1", "logs", "--tail=3", task).stdout
    assert names["short"] in cluster.docker("m1", "stats", "--no-stream", task).stdout
    source, back = tmp_path / "note", tmp_path / "back"
    source.write_text("for the worker")
    cluster.docker("m1", "cp", str(source), f"{task}:/tmp/note")
    assert cluster.docker("m1", "exec", task, "cat", "/tmp/note").stdout == "for the worker"
    cluster.docker("m1", "cp", f"{task}:/tmp/note", str(back))
    assert back.read_text() == "for the worker"


def test_docker_attach_streams_a_remote_task_until_it_ends(cluster, names):
    socket = cluster.client("m1").path
    argv = ["docker", "-H", f"unix://{socket}", "attach", "--no-stdin", "--sig-proxy=false"]
    with subprocess.Popen([*argv, names["task"]], stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline() == b"alive\n"
        cluster.remove("web")  # it ends, and so does what is attached to it
        assert process.wait(timeout=60) == 0


def test_a_remote_task_cannot_be_stopped_or_removed_as_a_container(cluster, names):
    """Only its service controls the life cycle of a task on another node."""
    for words in (("stop",), ("rm", "-f"), ("kill",), ("restart",), ("pause",)):
        done = cluster.docker("m1", *words, names["task"], check=False)
        assert "No such container" in done.stderr
    assert [task["ID"] for task in cluster.running("web")] == [names["task"]]


@pytest.mark.usefixtures("default_timers")
def test_exec_in_a_task_of_a_lost_node_reports_that_the_node_is_down(cluster, names):
    cluster.playground.kill("w1")
    cluster.wait_state("w1", "down")
    done = cluster.docker("m1", "exec", names["container"], "true", check=False)
    cluster.playground.start("w1")
    assert done.returncode != 0
    assert "is down" in done.stderr
    eventually(lambda: cluster.running("web"), "it runs again")
