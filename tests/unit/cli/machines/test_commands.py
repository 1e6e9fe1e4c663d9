"""``setup`` and ``upgrade`` with an ssh that fails, and with machines that are not real."""

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from swarmlet import __version__
from swarmlet.cli import contexts
from swarmlet.cli.common import current_context
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines import bundle, rolling_upgrade
from swarmlet.cli.machines.core.facts import (
    RESULT_MARK,
    Build,
    NodeFacts,
    parse_script_result,
    parse_system_facts,
)
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.discovery import NodeFinder
from swarmlet.cli.machines.machine import Machine, _script
from swarmlet.cli.machines.remote import node as remote_node
from swarmlet.cli.machines.remote.node import find_start_error
from swarmlet.cli.system.install import DAEMON_START
from swarmlet.client.dial import SshAddress
from swarmlet.client.error_record import recording_errors
from swarmlet.config import DaemonConfig
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import PROBLEM, CheckContext, HostCheckResult, run_checks
from swarmlet.model.api.host_facts import EngineFacts, HostFacts
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.systemd import VERSIONS

from tests.fakes import swarm


@pytest.mark.parametrize(
    ("printed", "expected"),
    [
        ("Host key verification failed.", "the host key of root@a is unknown"),
        ("REMOTE HOST IDENTIFICATION HAS CHANGED\nHost key verification failed.", "has changed"),
        ("root@a: Permission denied (publickey,password).", "ssh-copy-id root@a"),
        ("ssh: connect to host a port 22: Connection refused", "Connection refused"),
    ],
)
def test_failed_login_is_one_error(cli, tmp_path, monkeypatch, printed, expected):
    (tmp_path / "ssh").write_text(f"#!/bin/sh\necho Banner >&2; echo '{printed}' >&2; exit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    result = cli("setup", "root@a")
    assert result.status == 6
    assert result.err.count("error:") == 1
    assert expected in result.err
    assert "No machine was changed." in result.err


@pytest.mark.parametrize(
    "words",
    [["--", "-oProxyCommand=x"], ["--", "-x@a"], ["a b"], ["a", "a"], ["--managers=2", "a"], [""]],
)
def test_invalid_machines_are_refused_before_any_login(cli, monkeypatch, words):
    monkeypatch.setenv("PATH", "")
    assert cli("setup", *words).status == 2


def _machine(cli, name: str, facts: NodeFacts) -> Machine:
    """A machine whose requests are recorded, and whose checks find these facts."""
    machine = Machine(cli.app(), SshAddress(name))
    machine.system = machine.system._replace(python="python3", has_ip="yes")
    machine.node = facts
    machine.upload = machine.request = Mock()
    machine.check = lambda: machine.node
    machine.install_packages = lambda: ""
    return machine


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        (NodeFacts(version="99.0.0", node_id="1"), "would be a downgrade"),
        (NodeFacts(version="0.2.0", node_id="2"), "is not the node 1"),
    ],
)
def test_upgrade_refuses_a_newer_node_and_a_foreign_one(cli, facts, message):
    with pytest.raises(CliError, match=message):
        rolling_upgrade._check(cli.app(), {"1": _machine(cli, "a", facts)})


@pytest.mark.parametrize(
    ("own", "there", "verdict"),
    [
        ((2,), Build(__version__, "other", (1,)), ""),
        ((2,), Build(__version__, "other", (3,)), "is older"),
        ((2,), Build(__version__, "other", (2, 7)), "is older"),
        ((2, 8), Build(__version__, "other", (2, 7)), ""),
        ((1, 8), Build(__version__, "other", (2,)), "is older"),
        ((), Build(__version__, "other", (1,)), "may be older"),
        ((2,), Build(__version__, "other"), "may be older"),
        ((2,), Build(), "may be older"),
        ((), Build(__version__, "own"), ""),
        ((), Build("0.2.0", "other", (3,)), ""),
    ],
)
def test_installing_an_older_build_needs_allow_older(cli, monkeypatch, own, there, verdict):
    monkeypatch.setattr(bundle, "read_build", lambda: Build(__version__, "own", own))
    machines = {"1": _machine(cli, "a", NodeFacts(node_id="1", has_state=True, build=there))}
    rolling_upgrade._check(cli.app(), machines, allow_older=True)
    if verdict:
        with pytest.raises(CliError, match=verdict) as raised:
            rolling_upgrade._check(cli.app(), machines)
        assert "--allow-older" in raised.value.advice
    else:
        rolling_upgrade._check(cli.app(), machines)


def test_inspecting_a_machine_reveals_the_build_that_setup_has_installed(tmp_path):
    folder = tmp_path / "versions/0.5.0-abc123-py3.11"
    files = {"bin/swarmlet": "", "lib/python3.11/site-packages/swarmlet/.times": "5 6"}
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    (tmp_path / "swarmlet").symlink_to(folder / "bin/swarmlet")
    script = Path(bundle.__file__).with_name("inspect.sh").read_text()
    script = script.replace(str(VERSIONS), str(folder.parent))
    facts = parse_system_facts(_bash(_script(f"PATH={tmp_path}:$PATH\n{script}"))[1])
    assert (facts.build, facts.has_swarmlet) == (Build("0.5.0", "abc123", (5, 6)), "yes")


def test_repair_does_not_downgrade_a_broken_node_of_a_later_version(cli):
    machine = _machine(cli, "a", NodeFacts(is_broken=True, build=Build("99.0.0")))
    with pytest.raises(CliError, match="would be a downgrade"):
        machine.repair(allow_older=True)
    machine.request.assert_not_called()


@pytest.mark.parametrize("works", [True, False])
def test_repair_keeps_the_installed_version_if_that_works(cli, works):
    machine = _machine(cli, "a", NodeFacts(is_broken=True, program="/old", build=Build("0.2.0")))
    started = []

    def activate(_, installed="own", *, restarts):
        started.append((installed, restarts))
        if installed == "/old" and not works:
            raise CliError("swarmletd does not start")
        machine.node = NodeFacts()

    machine.request = activate
    machine.repair()
    assert started == [("/old", False), ("own", False)][: 1 if works else 2]


@pytest.mark.parametrize("is_installed", [False, True])
def test_doctor_is_advised_only_where_swarmlet_is_installed(monkeypatch, tmp_path, is_installed):
    facts = HostFacts(engine=EngineFacts(error="no answer", advice="see its journal"))
    results = run_checks(CheckContext(facts, Instant(0), "1"), ["engine"])
    config = DaemonConfig(state_dir=str(tmp_path))
    monkeypatch.setattr(remote_node.daemon_process, "find_daemon", lambda: None)
    monkeypatch.setattr(remote_node.daemon_process, "find_config", lambda: config)
    monkeypatch.setattr(remote_node, "check_this_machine", lambda _: (facts, results))
    monkeypatch.setattr(remote_node, "_installed_program", lambda _: f"{tmp_path}/bin/swarmlet")
    monkeypatch.setattr(remote_node, "_can_run", lambda _: is_installed)
    doctor = "sudo swarmlet doctor --fix engine; " if is_installed else ""
    assert remote_node.check().checks[0].fix == f"{doctor}see its journal"


def _recorded(error, capsys):
    with suppress(SwarmletError), recording_errors():
        raise error
    return capsys.readouterr().err


def test_a_failed_install_says_whether_the_daemon_did_not_start(monkeypatch, capsys):
    monkeypatch.setattr(remote_node, "_run", lambda _: (0, "the log"))

    def why(output):
        return remote_node.install_failure(output, "journalctl").why

    assert why(_recorded(CliError("any words", about=DAEMON_START), capsys)) == "the log"
    assert why(_recorded(CliError("systemctl start x", why="b"), capsys)) == "systemctl start x: b"
    assert why("error: systemctl start swarmletd.service failed\n  why:  b") == "the log"
    assert why("error: a cannot be written\n  why:  b\n  fix:  c") == "a cannot be written: b"


def _bash(script, _within=0):
    done = subprocess.run(
        ["bash", "-c", script],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout


def test_the_error_of_a_remote_script_keeps_its_message_reason_and_advice(cli):
    machine = _machine(cli, "a", NodeFacts())
    machine._session = Mock(run_bash=_bash)
    with pytest.raises(CliError) as raised:
        machine.run_function("printf 'E: no space'; fail 'error: a=b' 'do this'")
    error = raised.value
    assert (error.message, error.why, error.advice) == (
        f"{machine.name}: error: a=b",
        "E: no space",
        "do this",
    )


def test_output_of_apt_is_not_mistaken_for_the_results_and_warnings_of_the_script():
    apt = "when_unlocked() { echo 'warning: of apt'; echo 'installed c'; }"
    commands = f"system=debian packages=(a b); {apt}"
    _, output = _bash(_script(f"{commands}; install_packages; warn 'own words'"))
    result = parse_script_result(output)
    assert (result.installed, result.warnings, result.error) == (["a", "b"], ["own words"], "")
    assert RESULT_MARK not in result.printed


def test_repeated_upgrade_stops_at_a_problem_that_only_upgraded_nodes_have(cli):
    checks = (HostCheckResult("peers", PROBLEM, "no peer"),)
    upgraded = _machine(cli, "a", NodeFacts(node_id="1", is_current=True, checks=checks))
    pending = _machine(cli, "b", NodeFacts(node_id="2"))
    with pytest.raises(CliError, match="a is not well: no peer") as raised:
        rolling_upgrade._check(cli.app(), {"1": upgraded, "2": pending})
    assert "--skip" in raised.value.advice


def test_upgrade_warns_of_a_problem_that_is_older_than_the_upgrade(cli):
    checks = (HostCheckResult("peers", PROBLEM, "no peer", "open the port"),)
    app = cli.app()
    app.warn = Mock()
    rolling_upgrade._check(app, {"1": _machine(cli, "a", NodeFacts(node_id="1", checks=checks))})
    app.warn.assert_called_once_with("a has a problem already: no peer; open the port")


@pytest.mark.parametrize("has_repository", [False, True])
def test_rocky_without_a_package_of_docker_is_refused_before_any_change(
    cli, tmp_path, monkeypatch, has_repository
):
    (tmp_path / "dnf").symlink_to(shutil.which("true" if has_repository else "false"))

    def run_bash(script, _within):
        argv = [shutil.which("bash"), "-c", script]
        run = subprocess.run(argv, env={"PATH": str(tmp_path)}, capture_output=True, check=False)
        return run.returncode, run.stderr.decode()

    def connect(machine):
        machine.system = machine.system._replace(python="python3", has_ip="yes")
        machine._session = Mock(run_bash=run_bash)

    monkeypatch.setattr(Machine, "connect", connect)
    monkeypatch.setattr(Machine, "upload", Mock(side_effect=CliError("the next check")))
    result = cli("setup", "root@a")
    assert ("the next check" if has_repository else "root@a: there is no Docker") in result.err
    assert "No machine was changed." in result.err


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("[error    ] fatal    advice='repair it' code=disk-failed reason='no space'", "no space"),
        ("ModuleNotFoundError: No module named trio", "ModuleNotFoundError: No module named trio"),
        ("[info     ] starting", "a systemd[1]: Failed to start swarmletd.service"),
    ],
)
def test_failed_start_is_explained_by_the_error_of_the_daemon(line, expected):
    journal = f"a swarmlet[7]: {line}\na systemd[1]: Failed to start swarmletd.service\n"
    assert find_start_error(journal) == expected


DAMAGED = "[error    ] fatal    advice='join again' code=damaged reason='no log'"


@pytest.mark.parametrize(
    ("lines", "is_damaged"),
    [
        (["[info     ] starting", DAMAGED], True),
        (['{"code": "damaged", "event": "fatal"}'], True),
        ([DAMAGED.replace("damaged", "disk-failed")], False),
        ([DAMAGED, "[info     ] starting", "ModuleNotFoundError: No module named trio"], False),
        ([], False),
    ],
)
def test_a_state_is_set_aside_only_if_the_daemons_last_start_failed_on_damaged_files(
    tmp_path, monkeypatch, lines, is_damaged
):
    (tmp_path / "log").write_text("\n".join(lines))
    (tmp_path / "node.json").write_text("precious")
    process = remote_node.daemon_process
    monkeypatch.setattr(process, "LOG", tmp_path / "log")
    monkeypatch.setattr(process, "has_systemd", lambda: False)
    monkeypatch.setattr(process, "find_daemon", lambda: None)
    monkeypatch.setattr(process, "find_config", lambda: DaemonConfig(state_dir=str(tmp_path)))
    folder = remote_node.set_damaged_state_aside()
    assert bool(folder) == is_damaged
    assert (tmp_path / folder / "node.json").read_text() == "precious"


@pytest.fixture
def store(tmp_path, monkeypatch):
    """A store whose context ``prod`` is in use, and has the nodes wrk-1 and wrk-2."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    store = contexts.open_context_store(os.environ)
    machines = {swarm.node(name)["ID"]: f"ssh://root@{name}" for name in ("wrk-1", "wrk-2")}
    store.create("prod", list(machines.values()), "", {})
    store.update(store.get("prod")._replace(machines=machines))
    monkeypatch.setattr(current_context, "selected_context", lambda _: store.get("prod"))
    return store


def test_upgrade_does_not_log_in_to_a_skipped_node(store, monkeypatch):
    def connect(machine):
        machine.system = machine.system._replace(hostname=machine.name.removeprefix("root@"))

    monkeypatch.setattr(Machine, "connect", connect)
    nodes = [ClusterNode(swarm.node(name)["ID"], name) for name in ("wrk-1", "wrk-2")]
    finder = NodeFinder(Mock(addresses=store.get("prod").addresses), nodes)
    finder.find(nodes[1:], [])
    assert [machine.name for machine in finder.opened] == ["root@wrk-2"]
