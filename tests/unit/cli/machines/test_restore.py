"""``setup --restore``: what it refuses, and what it says at its end, with a fake cluster."""

import subprocess
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.cli.contexts import open_context_store
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.machines import restore, restore_ending, saved_context
from swarmlet.model.recovery import Chore, FoundBackup, FoundVolume, RecoveryRequest, RecoveryStatus
from swarmlet.security import backups

from tests.fakes import swarm

TAKEN = "2026-03-01T03:00:00Z"
STATUS = RecoveryStatus(source="/place", backup_id="4f2a91c7", taken=TAKEN, cluster_name="prod")
ROUTE = {
    "URL": "https://shop.test/",
    "Host": "shop.test",
    "Path": "/",
    "Service": "web",
    "ServiceID": "1",
    "Port": 80,
    "ServingNodes": ["x"],
}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--rehearse"], "need --restore"),
        (["--restore", ""], "neither a place of backups nor a file"),
        (["--restore", "missing.swarm"], "neither a place of backups nor a file"),
        (["--restore", "s3:https://key:word@host/b"], "neither a place of backups nor a file"),
        (["--restore", "/place"], "RESTIC_PASSWORD"),
        (["--restore", "s3:https://host/b", "--env-file", "backup.env"], "AWS_ACCESS_KEY_ID"),
        (["--restore", "/missing.swarm", "--passphrase-file", "words"], "has no file /missing"),
        (["--restore", "backup.env"], "not a backup of swarmlet"),
        (["--restore", "prod.swarm", "--env-file", "backup.env"], "are for a place"),
        (["--restore", "prod.swarm", "--passphrase-file", "backup.env"], "does not open"),
    ],
)
def test_bad_input_is_refused_before_any_login(cli, tmp_path, monkeypatch, words, expected):
    monkeypatch.setattr(backups, "_COST", {"n": 2, "r": 1, "p": 1})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("RESTIC_PASSWORD", raising=False)
    (tmp_path / "backup.env").write_text("RESTIC_PASSWORD=words\n")
    (tmp_path / "prod.swarm").write_bytes(backups.seal(b"state", "words", taken_at=TAKEN))
    result = cli("setup", *words, "root@x")
    assert expected in result.err
    assert "word@" not in result.err
    assert result.err.count("error:") == 1


@pytest.mark.parametrize(
    ("shown", "asked", "expected"),
    [
        ({"source": ""}, {}, "a cluster that runs"),
        ({"is_rehearsal": True}, {}, "is a node of a rehearsal"),
        ({}, {"rehearsal": True}, "is a node of a real cluster"),
        ({}, {"source": "/other"}, "restored from another backup: /place"),
        ({}, {"backup": "ffff"}, "restored from another backup"),
        ({}, {"state": b"1", "taken": "2026-03-02T03:00:00+00:00"}, "restored from another backup"),
    ],
)
def test_a_second_run_goes_on_only_with_the_cluster_of_the_first(cli, shown, asked, expected):
    machine = Mock(call_api=lambda *_: msgspec.to_builtins(replace(STATUS, **shown)))
    with pytest.raises(CliError, match=expected):
        restore.require_same(cli.app(), machine, RecoveryRequest(**{"source": "/place"} | asked))


@pytest.mark.parametrize(
    "asked", [{}, {"backup": "4f2a"}, {"state": b"1", "taken": "2026-03-01T03:00:00+00:00"}]
)
def test_the_same_command_goes_on(cli, asked):
    machine = Mock(call_api=lambda *_: msgspec.to_builtins(STATUS))
    restore.require_same(cli.app(), machine, RecoveryRequest(source="/place", **asked))


def test_the_context_of_the_lost_or_the_real_cluster_is_not_taken_over(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    store = open_context_store({"XDG_CONFIG_HOME": str(tmp_path)})
    store.create("prod", ["ssh://root@a"], "", {})
    assert saved_context.name_after("prod", [Mock(url="ssh://root@x")]) == "prod-2"
    assert saved_context.name_after("prod", [Mock(url="ssh://root@a")]) == "prod"
    assert saved_context.name_after("default", [Mock(url="ssh://root@x")]) == "default-2"


class Ending:
    """A cluster whose recovery has ended. ``states`` give each service's health by the time."""

    def __init__(self, cli, api, capsys):
        self.cli, self.capsys = cli, capsys
        self.status, self.routes, self.problems = STATUS, [ROUTE], []
        self.states = {"db": lambda _: "running", "web": lambda _: "running"}
        api.on("GET /swarmlet/recovery", lambda _: msgspec.to_builtins(self.status))
        api.on("GET /swarmlet/routes", lambda _: {"Routes": self.routes})
        api.on("GET /swarmlet/problems", lambda _: self.problems)
        api.on("GET /swarmlet/clients", [{"Name": "ci"}])
        api.on("GET /swarm", {"Spec": {}})
        api.on("GET /services", lambda _: list(map(self.service, self.states)))
        for name in self.states:
            api.on(f"GET /services/{swarm.service(name)['ID']}", lambda _, n=name: self.service(n))

    def service(self, name):
        state = self.states[name](self.cli.now)
        if state.startswith("paused"):
            paused = swarm.service(name) | {"UpdateStatus": {"State": "paused"}}
            return swarm.health(paused, "paused", running=int(state == "paused"))
        if state == "crashing":
            reason = swarm.reason("failing", f"{name}.1", "exit 1", state="failed")
            return swarm.health(swarm.service(name), "starting", reason, running=0)
        return swarm.health(swarm.service(name), state, running=int(state == "running"))

    def finish(self):
        """What is printed, and the error's message or ""."""
        error = ""
        try:
            restore_ending.finish(self.cli.app(), "prod", ["x", "y"])
        except DidNotConverge as exc:
            error = exc.message
        return self.capsys.readouterr().err, error


@pytest.fixture
def ending(cli, api, capsys):
    return Ending(cli, api, capsys)


def test_a_whole_recovery_leaves_dns_and_the_pipelines_to_a_person(ending):
    printed, error = ending.finish()
    assert "The cluster prod is back, and its services run" in printed
    assert "point the DNS records of shop.test at the new machines: x, y" in printed
    assert "swarmlet client renew" in printed
    assert not error


def test_a_rehearsal_advises_to_move_nothing(ending):
    ending.status = replace(STATUS, is_rehearsal=True)
    printed, error = ending.finish()
    assert "This cluster is a rehearsal" in printed
    assert ("Left to you" in printed, error) == (False, "")


def test_each_service_that_fails_is_named(ending):
    ending.states = dict.fromkeys(ending.states, lambda _: "crashing")
    printed, error = ending.finish()
    assert "is back in part" in printed
    assert "service web does not run as asked: web.1: exit 1" in printed
    assert error == "the recovery is not complete; not serving: db, web"


def test_a_service_that_fails_only_until_its_slow_database_runs_is_back(ending):
    ending.states["db"] = lambda now: "running" if now > 600 else "starting"
    ending.states["web"] = lambda now: "running" if now > 615 else "crashing"
    assert ending.finish()[1] == ""


def test_a_service_whose_update_was_paused_is_back_once_its_tasks_run(ending):
    ending.states["web"] = lambda now: "paused" if now > 100 else "paused, without tasks"
    printed, error = ending.finish()
    assert ("swarmlet service rollback web" in printed, error) == (True, "")
    ending.states["web"] = lambda _: "paused, without tasks"
    assert ending.finish()[1].endswith("not serving: web")


def test_a_service_that_the_cluster_has_left_stopped_is_not_waited_for(ending):
    ending.states["db"] = lambda _: "starting"
    ending.status = replace(STATUS, chores=(Chore(text="no backup", advice="start", service="db"),))
    printed, error = ending.finish()
    assert "  - no backup\n    start\n" in printed
    assert error == "the recovery is not complete; not serving: db"


def test_a_recovery_fails_if_a_route_is_not_served(ending):
    ending.routes = [ROUTE | {"Problems": ["x has no HAProxy"]}]
    printed, error = ending.finish()
    assert "https://shop.test/ is not served: x has no HAProxy" in printed
    assert error.endswith("not serving: web")


def test_other_problems_of_the_cluster_are_named(ending):
    problem = {"ID": "1", "Kind": "node-down", "Object": "y", "Title": "y is down", "Reason": "off"}
    ending.problems = [problem | {"Severity": "degraded"}]
    assert "y is down: off" in ending.finish()[0]


@pytest.mark.parametrize("folder", ["place", "copy"])
def test_a_folder_that_is_a_copy_on_one_machine_gives_a_warning(cli, tmp_path, folder):
    def machine(name, own):
        def run_bash(script):
            argv = ["bash", "-c", script.replace("/PLACE", str(tmp_path / own))]
            return subprocess.run(argv, check=False).returncode, ""

        (tmp_path / own / "cluster").mkdir(parents=True, exist_ok=True)
        found = Mock(session=Mock(run_bash=run_bash))
        found.name = name
        return found

    app = cli.app()
    app.warn = Mock()
    machines = [machine("x", "place"), machine("y", folder)]
    restore.require_mounted(app, RecoveryRequest(source="/PLACE"), machines)
    assert ("not the same folder on x and y" in str(app.warn.mock_calls)) == (folder == "copy")
    assert [path.name for path in (tmp_path / "place").iterdir()] == ["cluster"]


def test_a_survey_has_the_age_of_a_survivors_backup_and_one_earlier_cluster(cli, capsys):
    volume = FoundVolume(names=("data",), taken=TAKEN, survivor="b")
    others = {"11111111": TAKEN, "22222222": "2026-04-01T03:00:00Z"}
    found = FoundBackup(
        cluster_name="prod", taken=TAKEN, data_port=1, volumes=(volume,), other_clusters=others
    )
    first = Mock(call_api=lambda *_, **__: msgspec.to_builtins(found))
    restore.survey(cli.app(), first, RecoveryRequest(source="/place"))
    printed = capsys.readouterr().err
    assert "ago; if b still has it" in printed
    assert ("--backup 22222222" in printed, "11111111" in printed) == (True, False)
