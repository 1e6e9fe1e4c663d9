"""The stock client's exec, attach, cp and the like, in tasks on whatever node they are."""

import json
import subprocess
import sys

import pytest

from tests.e2e.cluster import eventually
from tests.e2e.terminal import exit_status_of_a_shell

pytestmark = [pytest.mark.netns, pytest.mark.docker]

#: Managers and workers of its playground.
HOSTS = (2, 1)

#: It says once a second that it lives, and ends when it is told to.
TALK = ("sh", "-c", "trap 'exit 0' TERM; while :; do echo alive; sleep 0.3; done")


@pytest.fixture
def cluster(hosts):
    """Tests share the service, until one removes it."""
    return hosts


@pytest.fixture
def names(cluster):
    """What a task on the worker may be called: by its identifier, name, and container's."""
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


def test_a_command_in_a_task_of_another_node(cluster, names):
    """Its output, its errors, and its exit status; from any manager, by any name."""
    for manager in ("m1", "m2"):
        for name in names.values():
            line = "hostname; echo oops >&2; exit 7"
            done = cluster.docker(manager, "exec", name, "sh", "-c", line, check=False)
            assert (done.returncode, done.stdout, done.stderr) == (
                7,
                f"{names['short']}\n",
                "oops\n",
            )


def test_much_input_reaches_it_and_its_end_too(cluster, names):
    text = "".join(f"line {number}\n" for number in range(20_000))
    done = cluster.docker("m1", "exec", "-i", names["task"], "cat", stdin=text)
    assert done.stdout == text


def test_a_terminal_in_it(cluster, names):
    assert exit_status_of_a_shell(cluster, "m1", names["task"]) == 5


def test_every_manager_knows_what_tasks_use(cluster, names):
    """Read by the task's node from the kernel's own files; asked for by the name of its service."""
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


def test_our_own_client_does_the_same(cluster, names):
    """Tasks have shorter names there, and a terminal comes without asking."""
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


def test_inspect_top_logs_stats_and_cp(cluster, names, tmp_path):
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


def test_attached_to_it(cluster, names):
    socket = cluster.client("m1").path
    argv = ["docker", "-H", f"unix://{socket}", "attach", "--no-stdin", "--sig-proxy=false"]
    with subprocess.Popen([*argv, names["task"]], stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline() == b"alive\n"
        cluster.remove("web")  # it ends, and so does what is attached to it
        assert process.wait(timeout=60) == 0


def test_its_life_is_its_services(cluster, names):
    """Nothing of another node is stopped or removed behind its service's back."""
    for words in (("stop",), ("rm", "-f"), ("kill",), ("restart",), ("pause",)):
        done = cluster.docker("m1", *words, names["task"], check=False)
        assert "No such container" in done.stderr
    assert [task["ID"] for task in cluster.running("web")] == [names["task"]]


def test_a_node_that_is_lost_is_named(cluster, names):
    cluster.playground.kill("w1")
    cluster.wait_state("w1", "down")
    done = cluster.docker("m1", "exec", names["container"], "true", check=False)
    cluster.playground.start("w1")
    assert done.returncode != 0
    assert "is down" in done.stderr
    eventually(lambda: cluster.running("web"), "it runs again")
