"""The simulated laptop: signals, lost answers, and commands that run at once."""

import pytest

from tests.sim.cluster.checks import BrokenPromise
from tests.sim.cluster.laptop.command import KILLED, Command
from tests.sim.cluster.laptop.connection import LOST

CREATE = ("service", "create", "--name", "web", "serves:1")


def before_the_write(signal):
    def on_request(command, request):
        if repr(request) == "POST /services/create":
            signal(command)

    return on_request


def test_a_command_waits_in_virtual_time_until_the_container_runs(cluster):
    cluster.ok(*CREATE)
    assert cluster.world.running("web") == [cluster.machines["n1"]]


def test_a_killed_command_sends_and_prints_nothing_more(cluster):
    result = cluster.run(*CREATE, on_request=before_the_write(Command.kill))
    assert (result.status, result.out) == (KILLED, "")
    assert "error" not in result.err
    assert cluster.get("/services") == []


def test_an_interrupted_command_runs_its_handler_of_ctrl_c(cluster):
    result = cluster.run(*CREATE, on_request=before_the_write(Command.interrupt))
    assert result.status == 130
    assert result.err.endswith("interrupted\n")
    assert cluster.get("/services") == []


def test_a_suspended_command_goes_on_where_it_stopped(cluster):
    command = cluster.start(*CREATE, on_request=before_the_write(Command.suspend))
    cluster.sleep(120)
    assert cluster.get("/services") == []
    command.resume()
    assert cluster.finish(command).status == 0
    assert cluster.world.running("web")


def test_a_request_whose_answer_is_lost_takes_effect(cluster):
    cluster.script("POST /services/create", LOST)
    assert cluster.run(*CREATE).status == 6
    assert len(cluster.get("/services")) == 1


def test_a_command_notices_that_its_daemon_has_died(cluster):
    command = cluster.start("events")
    cluster.sleep(1)
    cluster.machines["n1"].kill()
    assert cluster.finish(command).status == 6


def test_commands_that_run_at_once_keep_their_own_folders_variables_and_output(cluster, tmp_path):
    commands = {}
    for name, tag in (("shop", "1"), ("blog", "2")):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "compose.yml").write_text("services: {web: {image: 'serves:${TAG}'}}")
        commands[name] = cluster.start("compose", "up", "-d", folder=folder, env={"TAG": tag})
    shop, blog = map(cluster.finish, commands.values())
    assert (shop.status, blog.status) == (0, 0), shop.err + blog.err
    assert "shop_web" in shop.err
    assert "shop_web" not in blog.err
    engine = cluster.machines["n1"].engine
    assert [c["Image"] for c in engine.running("shop_web")] == ["serves:1"]
    assert [c["Image"] for c in engine.running("blog_web")] == ["serves:2"]


def test_a_command_that_crashes_fails_the_test(cluster):
    with pytest.raises(BrokenPromise, match="ZeroDivisionError"):
        cluster.run(*CREATE, on_request=lambda *_: 1 / 0)
