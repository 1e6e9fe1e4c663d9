"""The stack files of ``examples/`` do what their comments say."""

import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
from swarmlet.client.api import Client

from tests.e2e.cluster import IMAGE, Cluster, Done, eventually

#: Managers and workers of its playground.
HOSTS = (1, 2)


EXAMPLES: Final = Path(__file__).parents[2] / "examples"
NAMES: Final = ("shop", "pipeline", "canary", "notebook", "observability")


@pytest.fixture(scope="module")
def examples(hosts):
    """The cluster with all example stacks deployed, as their header comments describe."""
    hosts.swarmlet("m1", "node", "update", "--label-add", "notebook=true", "w2")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("IMAGE", IMAGE)
        patch.setenv("DB_PASSWORD", "correcthorse")
        deploy_all(hosts)
        yield hosts


def deploy_all(cluster: Cluster, *words: str) -> list[Done]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda name: deploy_example(cluster, name, *words), NAMES))


def deploy_example(cluster: Cluster, name: str, *words: str, check: bool = True) -> Done:
    file = str(EXAMPLES / f"{name}.yml")
    return cluster.swarmlet("m1", "stack", "deploy", "-c", file, *words, name, check=check)


def page(cluster: Cluster, host: str, port: int, sent: str = "") -> list[str]:
    """Request a published port, POSTing ``sent`` if given; returns the response's lines."""
    url = f"http://{cluster.address(host)}:{port}/"

    def request() -> tuple[list[str]]:
        try:
            with urllib.request.urlopen(url, sent.encode() or None, timeout=20) as answer:
                return (answer.read().decode().splitlines(),)
        except urllib.error.URLError as exc:
            raise AssertionError(str(exc)) from exc

    # The task may run before this host has its forwarding rules.
    (lines,) = eventually(request, f"{url} answers")
    return lines


def test_the_shop_example_takes_orders_on_any_node(examples):
    """An order passes from the web server through the API into the database."""
    page(examples, "w1", 8080, "tea")
    page(examples, "w2", 8080, "milk")
    assert page(examples, "m1", 8080) == ["Orders:", "tea", "milk"]


def test_the_pipeline_examples_jobs_run_in_order(examples):
    """No job fails for lack of the previous job's output."""
    url = f"http://{examples.address('w1')}:8081/total"
    with urllib.request.urlopen(url, timeout=20) as answer:
        assert int(answer.read()) == sum(range(1001))
    for job, count in (("fetch", 1), ("add", 4), ("report", 1)):
        states = [task["Status"]["State"] for task in examples.tasks(f"pipeline_{job}")]
        assert states == ["complete"] * count


def test_the_observability_example_finds_the_agents_of_all_nodes(examples):
    examples.wait_serving("observability_agent")
    shown = page(examples, "w1", 8084)
    assert sorted(line.split()[0] for line in shown) == sorted(examples.hosts)


def check_that_redeploying_reruns_jobs_and_replaces_no_other_task(examples):
    def tasks() -> set[str]:
        listed = examples.client("m1").get("/tasks")
        return {task["ID"] for task in listed if "JobIteration" not in task}

    before = tasks()
    output = "".join(done.stderr for done in deploy_all(examples, "--detach"))
    services = examples.client("m1").get("/services")
    jobs = [service for service in services if "JobStatus" in service]
    assert output.count("  unchanged") == len(services) - len(jobs)
    assert [job["JobStatus"]["JobIteration"] for job in jobs] == [{"Index": 1}] * 3
    assert tasks() == before


def check_that_the_notebook_keeps_its_notes_when_its_container_is_replaced(examples, tmp_path):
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


def check_that_the_canary_rolls_back_a_bad_version_and_gives_a_good_one_its_share(
    examples, tmp_path, monkeypatch
):
    monkeypatch.setenv("VERSION", "2")
    broken = tmp_path / "broken.yml"
    broken.write_text('services: {web: {command: "false"}}')
    done = deploy_example(examples, "canary", "-c", str(broken), check=False)
    assert done.returncode == 9, done
    assert "canary_web did not converge: the update was rolled back" in done.stderr
    assert "non-zero exit (1)" in done.stderr
    assert page(examples, "w1", 8082) == ["version 1"]

    deploy_example(examples, "canary", "--detach")
    eventually(
        lambda: "gets 10% of" in str(examples.client("m1").get("/services/canary_web?health=why")),
        "the new version has its first share",
    )
    assert "gets 10% of" in examples.swarmlet("m1", "service", "why", "canary_web").stdout


def check_that_removed_examples_leave_nothing(examples):
    """No node keeps a container or a volume."""
    examples.swarmlet("m1", "stack", "rm", "--yes", "--volumes", *NAMES)
    api = examples.client("m1")
    assert [api.get(f"/{kind}") for kind in ("services", "secrets", "configs")] == [[], [], []]
    networks = [
        network["Name"] for network in api.get("/networks") if network["Driver"] == "overlay"
    ]
    assert networks == ["ingress"]
    examples.wait_no_containers("")  # the command waits only until they have stopped
    for host in examples.hosts:
        engine = Client(examples.playground.layout.host(host).engine_socket)
        assert engine.get("/containers/json", {"all": "1"}) == []
        assert not engine.get("/volumes")["Volumes"]


@pytest.mark.spoils_cluster
def test_the_examples_are_deployed_again_changed_and_removed(examples, tmp_path, monkeypatch):
    check_that_redeploying_reruns_jobs_and_replaces_no_other_task(examples)
    check_that_the_notebook_keeps_its_notes_when_its_container_is_replaced(examples, tmp_path)
    check_that_the_canary_rolls_back_a_bad_version_and_gives_a_good_one_its_share(
        examples, tmp_path, monkeypatch
    )
    check_that_removed_examples_leave_nothing(examples)
