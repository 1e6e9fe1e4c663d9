"""Stack files through our command line, on real engines."""

import json
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
from swarmlet.client.api import Client

from tests.e2e.cluster import IMAGE, Cluster, Done, diagnosed, eventually

pytestmark = [pytest.mark.netns, pytest.mark.docker]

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
def cluster(make_shared_playground):
    """One manager and two workers."""
    playground = make_shared_playground(managers=1, workers=2)
    with diagnosed(playground):
        yield Cluster(playground)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "stack.yml"
    path.write_text(STACK)
    return path


def deploy(cluster: Cluster, file: Path, *, check: bool = True) -> tuple[int, str]:
    done = cluster.swarmlet("m1", "stack", "deploy", "-c", str(file), "shop", check=check)
    return done.returncode, done.stdout + done.stderr


def test_a_stack_is_deployed_shown_deployed_again_and_removed(cluster, file):
    """A second deployment changes nothing, a changed file what changed; rm leaves nothing."""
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


def spec_versions(cluster: Cluster) -> dict[str, int]:
    services = cluster.client("m1").get("/services")
    return {service["ID"]: service["Version"]["Index"] for service in services}


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ("    imagee: busybox:lab\n", "imagee"),
        ("    deploy: {replicas: many}\n", "replicas"),
        ("    cpuset: 0-1\n", "cpuset"),
        ("   x: [\n", ""),
    ],
)
def test_a_bad_file_deploys_nothing_and_says_where(cluster, file, wrong, said):
    file.write_text(f"services:\n  good:\n    image: busybox:lab\n  bad:\n    image: b\n{wrong}")
    status, output = deploy(cluster, file, check=False)
    assert status == 8, output
    assert said in output
    assert f"{file.name}:6" in output or "line 6" in output or "6:" in output, output
    assert cluster.client("m1").get("/services") == []


def test_a_stack_that_is_not_there_is_named(cluster):
    said = cluster.swarmlet("m1", "stack", "rm", "--yes", "nope", check=False)
    assert said.returncode == 3, said
    assert "nope" in said.stderr
    shown = cluster.swarmlet("m1", "--format", "json", "stack", "ls").stdout
    assert not [json.loads(line) for line in shown.splitlines()]


# --- the examples -------------------------------------------------------------------------------

EXAMPLES: Final = Path(__file__).parents[2] / "examples"
NAMES: Final = ("shop", "pipeline", "canary", "notebook", "observability")


@pytest.fixture(scope="module")
def examples(cluster):
    """All of them side by side, each deployed as its first lines say."""
    cluster.swarmlet("m1", "node", "update", "--label-add", "notebook=true", "w2")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("IMAGE", IMAGE)
        patch.setenv("DB_PASSWORD", "correcthorse")
        deploy_all(cluster)
        yield cluster


def deploy_all(cluster: Cluster, *words: str) -> list[Done]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda name: deploy_example(cluster, name, *words), NAMES))


def deploy_example(cluster: Cluster, name: str, *words: str, check: bool = True) -> Done:
    file = str(EXAMPLES / f"{name}.yml")
    return cluster.swarmlet("m1", "stack", "deploy", "-c", file, *words, name, check=check)


def page(cluster: Cluster, host: str, port: int, sent: str = "") -> list[str]:
    """The lines that a published port answers on a host, perhaps to something that it is sent."""
    url = f"http://{cluster.address(host)}:{port}/"

    def asked() -> tuple[list[str]]:
        try:
            with urllib.request.urlopen(url, sent.encode() or None, timeout=20) as answer:
                return (answer.read().decode().splitlines(),)
        except urllib.error.URLError as exc:
            raise AssertionError(str(exc)) from exc

    # Its task may run, and this host not have heard of it yet.
    (lines,) = eventually(asked, f"{url} answers")
    return lines


def test_the_shop_takes_orders_on_any_node(examples):
    """From the web server through the API, which knows the password, into the database."""
    page(examples, "w1", 8080, "tea")
    page(examples, "w2", 8080, "milk")
    assert page(examples, "m1", 8080) == ["Orders:", "tea", "milk"]


def test_the_jobs_of_the_pipeline_ran_one_after_another(examples):
    """None failed for want of what the one before it leaves."""
    url = f"http://{examples.address('w1')}:8081/total"
    with urllib.request.urlopen(url, timeout=20) as answer:
        assert int(answer.read()) == sum(range(1001))
    for job, count in (("fetch", 1), ("add", 4), ("report", 1)):
        states = [task["Status"]["State"] for task in examples.tasks(f"pipeline_{job}")]
        assert states == ["complete"] * count


def test_the_agents_of_all_nodes_are_found(examples):
    examples.wait_serving("observability_agent")
    shown = page(examples, "w1", 8084)
    assert sorted(line.split()[0] for line in shown) == sorted(examples.hosts)


def test_examples_deployed_again_replace_no_task_and_run_their_jobs(examples):
    def tasks() -> set[str]:
        found = examples.client("m1").get("/tasks")
        return {task["ID"] for task in found if "JobIteration" not in task}

    before = tasks()
    said = "".join(done.stderr for done in deploy_all(examples, "--detach"))
    services = examples.client("m1").get("/services")
    jobs = [service for service in services if "JobStatus" in service]
    assert said.count("  unchanged") == len(services) - len(jobs)
    assert [job["JobStatus"]["JobIteration"] for job in jobs] == [{"Index": 1}] * 3
    assert tasks() == before


def test_the_notebook_keeps_its_notes(examples, tmp_path):
    """In its volume, while its container is replaced."""
    page(examples, "m1", 8083, "buy milk")
    (before,) = examples.containers("notebook_notebook")
    change = tmp_path / "change.yml"
    change.write_text("services: {notebook: {environment: {EDITION: 2}}}")
    deploy_example(examples, "notebook", "--detach", "-c", str(change))
    eventually(
        lambda: (
            [c["Id"] for c in examples.containers("notebook_notebook")] not in ([], [before["Id"]])
        ),
        "its container is another one",
    )
    examples.wait_running("notebook_notebook", 1)
    assert page(examples, "m1", 8083) == ["buy milk"]


def test_a_canary_that_fails_is_taken_back_and_a_good_one_gets_few_clients(
    examples, tmp_path, monkeypatch
):
    monkeypatch.setenv("VERSION", "2")
    broken = tmp_path / "broken.yml"
    broken.write_text('services: {web: {command: "false"}}')
    said = deploy_example(examples, "canary", "-c", str(broken), check=False)
    assert said.returncode == 9, said
    assert "canary_web did not converge: the update was rolled back" in said.stderr
    assert "non-zero exit (1)" in said.stderr
    assert page(examples, "w1", 8082) == ["version 1"]

    deploy_example(examples, "canary", "--detach")
    eventually(
        lambda: "gets 10% of" in str(examples.client("m1").get("/services/canary_web?health=why")),
        "the new version has its first share",
    )
    assert "gets 10% of" in examples.swarmlet("m1", "service", "why", "canary_web").stdout


def test_removed_examples_leave_nothing(examples):
    """On no node."""
    examples.swarmlet("m1", "stack", "rm", "--yes", "--volumes", *NAMES)
    api = examples.client("m1")
    assert [api.get(f"/{kind}") for kind in ("services", "secrets", "configs")] == [[], [], []]
    networks = [one["Name"] for one in api.get("/networks") if one["Driver"] == "overlay"]
    assert networks == ["ingress"]
    examples.wait_no_containers("")  # the command waits only until they have stopped
    for host in examples.hosts:
        engine = Client(examples.playground.layout.host(host).engine_socket)
        assert engine.get("/containers/json", {"all": "1"}) == []
        assert not engine.get("/volumes")["Volumes"]
