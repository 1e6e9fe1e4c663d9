"""A node runs ``post_start`` and ``pre_stop`` in each task's container."""

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.description import describe_node
from swarmlet.agent.tasks import hooks
from swarmlet.engine.client import Engine
from swarmlet.model.hooks import PRE_STOP
from swarmlet.model.since import FORMATS, NEWEST_FORMAT

from tests.commands.outages import restart_daemon
from tests.commands.stacks.shop import error_of

NOT_CONVERGED = 9


@pytest.fixture
def journal(shop, monkeypatch):
    """Hooks appear among the engine's events. ``fail`` and ``hang`` do what they say."""

    async def create_exec(_engine, _container, command, *, user, folder):
        shop.engine.journal.append(("hook", " ".join(filter(None, (*command, user, folder)))))
        return command[0]

    async def run_attached(_engine, program, *_):
        if program == "hang":
            await trio.sleep_forever()
        return (3, "no login with hunter2 or opensesame\n") if program == "fail" else (0, "")

    monkeypatch.setattr(Engine, "create_exec", create_exec)
    monkeypatch.setattr(hooks, "run_attached", run_attached)
    return lambda: [e for e in shop.take_events() if e.startswith(("hook", "start", "stop"))]


def write(shop, **commands):
    keys = {key: [{"command": each} for each in lines] for key, lines in commands.items()}
    web = {
        "image": "app:latest",
        "environment": {"PASSWORD": "hunter2"},
        "secrets": ["key"],
        **keys,
    }
    (shop.folder / "key").write_text("opensesame\n")
    shop.write({"services": {"web": web}, "secrets": {"key": {"file": "./key"}}})


def test_post_start_and_pre_stop_hooks_run_in_order_at_each_start_and_stop(shop, compose, journal):
    shop.write("""
services:
  web:
    image: app:latest
    post_start: [{command: "chown 'a b'", user: 0}, {command: [warm], working_dir: /srv}]
    pre_stop: [{command: save}]
""")
    start = ["start web", "hook chown a b 0", "hook warm /srv"]
    compose("up -d")
    assert journal() == start
    compose("restart")
    assert journal() == ["hook save", "stop web", *start]
    compose("down")
    assert journal() == ["hook save", "stop web"]


def test_a_task_whose_post_start_fails_is_stopped_and_says_why(shop, compose, journal):
    write(shop, post_start=["fail", "later"])
    said = compose("up --wait", NOT_CONVERGED).err
    assert "post_start[0] failed (exit code 3): no login with *** or ***" in said
    assert journal() == ["start web", "hook fail", "stop web"]


def test_a_task_does_not_serve_during_its_post_start_and_can_be_stopped(shop, compose, journal):
    write(shop, post_start=["hang"])
    compose("up --wait --wait-timeout 30", NOT_CONVERGED)
    compose("stop")
    assert journal() == ["start web", "hook hang", "stop web"]


@pytest.mark.parametrize(("command", "reason"), [("fail", "exit code 3"), ("hang", "within the")])
def test_a_stop_goes_on_after_a_failed_pre_stop_and_warns(shop, compose, journal, command, reason):
    write(shop, pre_stop=[command])
    compose("up -d")
    assert reason in compose("stop").err.partition("shop-web-1 has stopped, but pre_stop")[2]
    assert journal() == ["start web", f"hook {command}", "stop web"]


def test_post_start_runs_again_after_a_boot_but_not_for_a_new_daemon(shop, compose, journal):
    write(shop, post_start=["warm"])
    compose("up -d")
    journal()
    shop.cluster.sleep(5)  # until the node has saved its tasks
    restart_daemon(shop.cluster)
    shop.cluster.sleep(30)
    assert journal() == []
    machine = shop.cluster.machines["n1"]
    machine.power_off()
    machine.power_on()
    shop.cluster.until(lambda: "hook warm" in journal())


def test_hooks_are_refused_if_an_older_manager_would_ignore_them(shop, compose):
    write(shop, pre_stop=["save"])
    shop.claim_version("0.5.0")
    assert "would ignore swarmlet.hooks.pre-stop" in error_of(compose("up -d", 1))
    assert shop.services() == []


def test_no_hooks_are_stored_while_an_older_manager_could_lead(shop, monkeypatch):
    # The manager that answers has the newest release, but the log lacks its format.
    for release in (PRE_STOP.since, max(FORMATS, key=FORMATS.get)):
        monkeypatch.setitem(FORMATS, release, NEWEST_FORMAT + 1)
    hook = f'{PRE_STOP.name}=[{{"command":["save"]}}]'
    said = shop.run(f"service create -d --container-label {hook} app:latest", 1).err
    assert f"{PRE_STOP.name}: " in said
    assert shop.services() == []


class TestWithAnOlderNode:
    @pytest.fixture
    def cluster(self, make_cluster, monkeypatch):
        async def describe_older(engine):
            return replace(await describe_node(engine), runs_hooks=False)

        monkeypatch.setattr("swarmlet.node.agent.describe_node", describe_older)
        return make_cluster()

    def test_it_gets_no_task_with_hooks(self, shop, compose):
        write(shop, pre_stop=["save"])
        assert "too old for post_start and pre_stop" in compose("up -d", NOT_CONVERGED).err
        assert shop.running() == []
