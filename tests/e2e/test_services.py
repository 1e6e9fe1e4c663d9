"""Services by the stock client: real engines run exactly what their specs request."""

import json
import socket
import urllib.request

from swarmlet.model.json_types import Json
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import FOREVER, HOST_NETWORK, IMAGE, Cluster, eventually
from tests.e2e.conftest import NO_SECCOMP

#: Managers and workers of its playground.
HOSTS = (3, 2)

#: The generic resources of each node.
GENERIC = ("gpu=left", "gpu=right", "ssd=3")
OPTIONS = PlaygroundOptions(
    engine_args=(*NO_SECCOMP, *(f"--node-generic-resource={resource}" for resource in GENERIC))
)


def slots(tasks: list[Json]) -> dict[int, str]:
    """Task identifiers by slot."""
    return {task["Slot"]: task["ID"] for task in tasks}


def fails(cluster: Cluster, service: str, state: str = "failed") -> list[Json]:
    return [task for task in cluster.tasks(service) if task["Status"]["State"] == state]


def fetch(address: str, port: int) -> str:
    try:
        with urllib.request.urlopen(f"http://{address}:{port}/", timeout=2) as answer:
            return str(answer.read().decode())
    except OSError:
        return ""


def refuses(address: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(2)
        return probe.connect_ex((address, port)) != 0


def test_the_stock_client_makes_shows_scales_and_removes_a_service(cluster):
    """The commands go to the leader and to both followers."""
    leader = cluster.wait_leader()
    first, second = cluster.other_managers(leader)
    service_id = cluster.create("web", "--replicas=3", HOST_NETWORK, host=first)
    cluster.wait_running("web", 3, second)
    line = cluster.docker(second, "service", "ls", "--format", "{{.ID}} {{.Name}} {{.Replicas}}")
    assert line.stdout == f"{service_id[:12]} web 3/3\n"
    before = slots(cluster.running("web"))
    assert max(cluster.places("web").values()) == 1

    cluster.docker(leader, "service", "scale", "-d", "web=7")
    cluster.wait_running("web", 7)
    assert slots(cluster.running("web")).items() >= before.items()
    assert max(cluster.places("web").values()) == 2
    cluster.docker(first, "service", "scale", "web=2")  # the stock client's own progress
    cluster.wait_running("web", 2)
    cluster.wait_containers("web", 2)
    shown = json.loads(cluster.docker(second, "service", "inspect", "web").stdout)
    assert shown[0]["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
    rows = cluster.docker(first, "service", "ps", "--format", "{{.Name}} {{.DesiredState}}", "web")
    assert sum(row.endswith("Running") for row in rows.stdout.splitlines()) == 2

    cluster.docker(second, "service", "rm", "web")
    cluster.wait_no_containers("web")
    assert cluster.docker(first, "service", "ls", "-q").stdout == ""
    done = cluster.docker(first, "service", "inspect", "web", check=False)
    assert done.returncode == 1
    assert "no such service: web" in done.stderr.lower()


def test_generic_resources_are_given_to_one_task_each(cluster):
    """Each container gets its resources as variables. A task that finds none stays pending."""
    wants = ("--generic-resource=gpu=1", "--generic-resource=ssd=1")
    cluster.create("render", "--replicas=4", HOST_NETWORK, "--constraint=node.role==worker", *wants)
    cluster.wait_running("render", 4)

    def resources_of(container: Json) -> tuple[str, ...]:
        # Sorted: the stock client asks for them in an order of its own each time.
        shown = sorted(cluster.inspect(container["Host"], container["Id"])["Config"]["Env"])
        return (
            container["Host"],
            *(variable for variable in shown if variable.startswith("DOCKER_RESOURCE")),
        )

    assert set(map(resources_of, cluster.wait_containers("render", 4))) == {
        (host, f"DOCKER_RESOURCE_GPU={gpu}", "DOCKER_RESOURCE_SSD=1")
        for host in ("w1", "w2")
        for gpu in ("left", "right")
    }
    cluster.docker("m2", "service", "scale", "-d", "render=5")
    eventually(
        lambda: any(
            "insufficient resources on 2 nodes" in json.dumps(task["Status"])
            for task in cluster.wanted("render")
        ),
        "the fifth is explained",
        seen=lambda: [task["Status"] for task in cluster.wanted("render")],
    )
    cluster.docker("m2", "service", "update", "-d", "--generic-resource-rm=gpu", "render")
    cluster.wait_running("render", 5)


def test_a_service_without_a_name_runs_in_the_host_network(cluster):
    """The stock client looks up the host network in the swarm's scope."""
    create = ("service", "create", "-d", "--mode=global", "--network=host", IMAGE, *FOREVER)
    ident = cluster.docker("m1", *create).stdout.strip()
    name = cluster.client("m1").get(f"/services/{ident}")["Spec"]["Name"]
    assert name
    cluster.wait_running(name, 5)
    modes = {
        cluster.inspect(c["Host"], c["Id"])["HostConfig"]["NetworkMode"]
        for c in cluster.wait_containers(name, 5)
    }
    assert modes == {"host"}
    assert "Networks" in cluster.docker("m2", "service", "inspect", "--pretty", name).stdout


def status(cluster: Cluster, task: str) -> str:
    return json.dumps(cluster.client("m1").get(f"/tasks/{task}")["Status"])


def test_a_killed_container_is_replaced_by_a_new_task_in_its_slot(cluster):
    cluster.create("web", "--replicas=2", "--restart-delay=0s")
    before = slots(cluster.wait_running("web", 2))
    victim = cluster.containers("web")[0]
    cluster.engine(victim["Host"], "kill", victim["Id"])
    eventually(lambda: fails(cluster, "web"), "its task failed")
    after = slots(cluster.wait_running("web", 2))
    assert after.keys() == before.keys()
    assert len(set(after.items()) - set(before.items())) == 1
    cluster.wait_containers("web", 2)


def test_a_host_port_is_reachable_and_a_second_task_waits_for_it_with_the_reason(cluster):
    serve = ("sh", "-c", "echo hello > /var/www/index.html; exec httpd -f -h /var/www")
    cluster.create(
        "web",
        "--publish=mode=host,published=8081,target=80",
        "--stop-grace-period=0s",
        "--constraint=node.hostname==w1",
        command=serve,
    )
    cluster.wait_running("web", 1)
    address = cluster.address("w1")
    eventually(lambda: fetch(address, 8081) == "hello\n", "the machine reaches it")
    cluster.create(
        "other",
        "--publish=mode=host,published=8081,target=80",
        "--stop-grace-period=0s",
        "--constraint=node.hostname==w1",
        command=serve,
    )
    [task] = eventually(lambda: cluster.wanted("other"), "a task")
    eventually(
        lambda: "host-mode port already in use on 1 node" in status(cluster, task["ID"]),
        "the conflict is explained",
        seen=lambda: status(cluster, task["ID"]),
    )
    cluster.remove("web")
    cluster.wait_running("other", 1)
    eventually(lambda: fetch(address, 8081), "the port is free for the other")
    cluster.remove("other")
    assert refuses(address, 8081)


def test_a_task_runs_only_when_it_is_healthy(cluster):
    """A task stays starting while its check fails, and fails when it becomes unhealthy."""
    cluster.create(
        "web",
        "--health-cmd=test -e /tmp/good",
        "--health-interval=200ms",
        "--health-retries=3",
        "--health-start-period=1h",
        "--restart-delay=0s",
    )
    [container] = cluster.wait_containers("web", 1)
    [task] = cluster.wanted("web")
    eventually(lambda: fails(cluster, "web", "starting"), "the manager hears that it is starting")
    cluster.engine(container["Host"], "exec", container["Id"], "sh", "-c", ": > /tmp/good")
    cluster.wait_running("web", 1)
    cluster.engine(container["Host"], "exec", container["Id"], "sh", "-c", "rm /tmp/good")
    eventually(lambda: fails(cluster, "web"), "the unhealthy task failed")
    assert "unhealthy" in status(cluster, task["ID"])


def test_tasks_are_stopped_with_their_signal_and_within_their_grace(cluster):
    """A container that ignores the signal is killed after its grace period."""
    trap = "trap 'echo gotcha > /seen/it; exit 0' USR1; echo trapped; sleep 100000 & wait"
    cluster.create(
        "polite",
        "--stop-signal=SIGUSR1",
        "--constraint=node.hostname==w1",
        "--mount=type=volume,source=seen,target=/seen",
        command=("sh", "-c", trap),
    )
    cluster.create("deaf", "--stop-grace-period=500ms", command=("sleep", "100000"))
    cluster.wait_running("polite", 1)
    cluster.wait_running("deaf", 1)
    eventually(lambda: cluster.docker("m1", "service", "logs", "polite").stdout, "the trap is set")
    cluster.remove("polite", "deaf")
    words = ["run", "--rm", "-v", "seen:/seen", IMAGE, "cat", "/seen/it"]
    assert cluster.engine("w1", *words).stdout == "gotcha\n"
    cluster.engine("w1", "volume", "rm", "seen")


def test_container_options_of_a_service_reach_the_engine(cluster):
    cluster.create(
        "full",
        "--env=A=1",
        "--workdir=/tmp",
        "--user=1000:1000",
        "--hostname=boat",
        "--limit-memory=64m",
        "--limit-cpu=0.5",
        "--limit-pids=50",
        "--mount=type=tmpfs,target=/scratch",
        "--cap-add=NET_ADMIN",
        "--ulimit=nofile=100:200",
        "--container-label=team=blue",
        "--host=db:10.0.0.9",
        "--init",
        "--read-only",
        "--dns=10.0.0.53",
    )
    cluster.wait_running("full", 1)
    [item] = cluster.wait_containers("full", 1)
    container = cluster.inspect(item["Host"], item["Id"])
    config, host = container["Config"], container["HostConfig"]
    assert "A=1" in config["Env"]
    assert (config["WorkingDir"], config["User"], config["Hostname"]) == (
        "/tmp",
        "1000:1000",
        "boat",
    )
    assert config["Labels"]["team"] == "blue"
    assert config["Labels"]["com.docker.swarm.service.name"] == "full"
    assert (host["Memory"], host["NanoCpus"], host["PidsLimit"]) == (64 << 20, 500_000_000, 50)
    assert host["ReadonlyRootfs"] is True
    assert host["Init"] is True
    assert "db:10.0.0.9" in host["ExtraHosts"]
    assert host["Dns"] == ["10.0.0.53"]
    assert any("NET_ADMIN" in name for name in host["CapAdd"])
    assert {"Name": "nofile", "Soft": 100, "Hard": 200} in host["Ulimits"]


def test_a_task_with_a_missing_image_is_rejected_with_the_image_name(cluster):
    argv = ["service", "create", "-d", "--no-resolve-image", "--name=ghost"]
    cluster.docker("m1", *argv, "--restart-condition=none", "nowhere/nothing:1")
    eventually(lambda: fails(cluster, "ghost", "rejected"), "the task is rejected")
    [task] = fails(cluster, "ghost", "rejected")
    assert "No such image: nowhere/nothing:1" in task["Status"]["Err"]


def test_invalid_service_and_node_commands_are_refused_and_change_nothing(cluster):
    """Each gets a specific error message."""
    argv = ["service", "create", "-d", "--no-resolve-image"]
    cluster.create("taken", "--replicas=0")
    for words, expected in (
        (["--name=taken"], "name conflicts with an existing object"),
        (["--name=bad_name!"], "name"),
        (["--name=c", "--constraint=node.nonsense==1"], "node.nonsense"),
        (["--name=c", "--constraint=rubbish"], "constraint expected one operator"),
        (["--name=c", "--network=nope"], "nope"),
        (["--name=c", "--reserve-cpu=0.0000000001"], ""),
    ):
        done = cluster.docker("m2", *argv, *words, IMAGE, check=False)
        assert done.returncode != 0, words
        assert expected in done.stderr, done.stderr
        assert "internal error" not in done.stderr
    names = [service["Spec"]["Name"] for service in cluster.client("m1").get("/services")]
    assert names == ["taken"]
    for words in (
        ["service", "rm", "nope"],
        ["service", "scale", "-d", "nope=1"],
        ["service", "update", "-d", "nope"],
        ["node", "update", "--availability=drain", "nope"],
        ["node", "inspect", "nope"],
        ["node", "promote", "nope"],
    ):
        done = cluster.docker("m1", *words, check=False)
        assert done.returncode != 0, words
        assert "not found" in done.stderr or "no such" in done.stderr.lower(), done.stderr
