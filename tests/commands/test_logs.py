"""``service logs``, ``task logs`` and ``stack logs``: prefixes, long lines and missing ones."""

import re

import pytest

from tests.commands.service.helpers import create, start, tasks, update, why


@pytest.fixture
def engine(cluster):
    return cluster.machines["n1"].engine


def fail(cluster, engine):
    engine.end(engine.running("web")[0]["Id"], 3)
    cluster.sleep(1)


def test_log_prefixes_add_the_task_id_for_ended_tasks_and_duplicate_names(cluster, cli, engine):
    start(cluster, "--update-order start-first -p 80")
    fail(cluster, engine)
    cluster.until(lambda: tasks(cluster, state="running"))
    update(cluster, "--image deaf:1 --health-cmd true")
    cluster.until(lambda: len(engine.running("web")) == 2)
    cluster.sleep(1)
    ended, old, new = (f"web.1.{task['ID'][:7]}@n1 | started" for task in tasks(cluster))
    plain = "web.1@n1         | started"
    lines = cli("service", "logs", "web").out.splitlines()
    assert lines in ([ended, plain, new], [ended, old, plain])


def test_the_prefix_of_an_ended_task_has_its_id_even_without_a_successor(cluster, cli, engine):
    start(cluster, "--restart-condition none")
    fail(cluster, engine)
    [task] = tasks(cluster)
    assert cli("service", "logs", "web").out == f"web.1.{task['ID'][:7]}@n1 | started\n"


def test_the_parts_of_a_long_line_are_printed_as_one_line(cluster, cli, engine):
    engine.logs.greetings["serves:1"] = ""
    start(cluster, "--replicas 2")
    first, second = engine.running("web")
    pieces = ("x" * 16_384, "y" * 16_384)
    for piece in pieces:
        engine.logs.write(first, piece)
    cluster.sleep(1)
    engine.logs.write(second, "other\n")
    assert cli("service", "logs", "--raw", "web").out == "".join(pieces) + "\nother\n"


def test_a_search_shows_the_last_matching_lines_of_a_stack_up_to_a_time(cluster, cli, engine):
    start(cluster, "--label com.docker.stack.namespace=shop")
    start(cluster, name="other")
    for service, text in (("web", "a&b 1"), ("web", "A&B 2"), ("web", "a"), ("other", "a&b 3")):
        engine.logs.write(*engine.running(service), f"{text}\n")
        cluster.sleep(1)
    cluster.sleep(10)
    engine.logs.write(*engine.running("web"), "a&b 4\n")
    result = cli("stack", "logs", "--until", "5s", "--grep", "a&b", "-i", "--last", "1", "shop")
    assert (result.status, result.out) == (0, "web.1@n1 | A&B 2\n")


def test_logs_fails_and_names_a_node_that_is_down_on_stderr(make_cluster):
    cluster = make_cluster(workers=1)
    start(cluster, "--constraint node.role==worker")
    cluster.machines["n2"].power_off()
    cluster.until(lambda: len(cluster.world.view.down_nodes()) == 1)
    result = cluster.run("service", "logs", "web")
    assert (result.status, result.out) == (1, "")
    assert re.search("n2.* down", result.err)


def test_why_and_ps_no_trunc_show_the_last_log_lines_of_a_failed_task(cluster, cli, engine):
    engine.logs.greetings["serves:1"] = "no database\n"
    create(cluster, "--restart-max-attempts 1")
    for _ in range(2):
        cluster.until(lambda: tasks(cluster, state="running"))
        engine.logs.write(*engine.running("web"), "giving up\n", stream=2)
        fail(cluster, engine)
    assert why(cluster)[-3:-1] == ["  | no database", "  | giving up"]
    shown = cli("service", "ps", "--no-trunc", "web").out.splitlines()
    assert '"task: non-zero exit (3): no database / giving up"' in shown[1]
    assert '"task: non-zero exit (3)"' in shown[2]
    assert "giving up" not in cli("service", "ps", "web").out
