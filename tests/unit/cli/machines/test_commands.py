"""``setup`` and ``upgrade`` with an ssh that fails, and with machines that are not real."""

import os
import shlex
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import msgspec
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
from swarmlet.cli.machines.enrolment import Enrolment
from swarmlet.cli.machines.machine import Machine, _script
from swarmlet.cli.machines.remote import node as remote_node
from swarmlet.cli.machines.remote.node import find_start_error
from swarmlet.cli.machines.ssh import LoginFailed
from swarmlet.cli.system.install import DAEMON_START, VERSIONS
from swarmlet.client.dial import DaemonUnreachable, SshAddress
from swarmlet.client.error_record import recording_errors
from swarmlet.config import DaemonConfig
from swarmlet.errors import SwarmletError
from swarmlet.host.core.checks import PROBLEM, CheckContext, HostCheckResult, run_checks
from swarmlet.host.core.facts import EngineFacts, HostFacts
from swarmlet.runtime.clock import Instant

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


def test_upgrade_refuses_a_cluster_with_a_node_that_is_down(cli, api, monkeypatch):
    monkeypatch.setenv("PATH", "")
    down = swarm.node("wrk-1") | {"Status": {"State": "down"}}
    api.on("GET /nodes", [swarm.node("mgr-1", leader=True), down])
    result = cli("upgrade")
    assert result.status == 1
    assert "--skip wrk-1" in result.err


def test_upgrade_says_how_to_keep_a_proxys_headers_before_it_reaches_a_node(cli, api, monkeypatch):
    api.on("GET /nodes", [swarm.node("mgr-1", leader=True)])
    api.on("GET /swarm", {"Spec": {"Labels": {"swarmlet.http.trusted-proxies": "192.0.2.1"}}})
    monkeypatch.setattr(NodeFinder, "find", Mock(side_effect=KeyboardInterrupt))
    assert "--http-trusted-headers" in cli("upgrade").err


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


@pytest.mark.parametrize(
    ("folder", "times", "options", "message"),
    [
        ("99.0.0-other-py3.11", "1", ["--allow-older"], "would be a downgrade"),
        (f"{__version__}-other-py3.11", "3", [], "is older than the one on"),
        (f"{__version__}-other-py3.11", "", [], "may be older"),
        (f"{__version__}-other-py3.11", "3", ["--allow-older"], "would lose its quorum"),
        (f"{__version__}-other-py3.11", "1", [], "would lose its quorum"),
        (f"{__version__}-own-py3.11", "3", [], "the copy begins"),
        ("", "", [], "the copy begins"),
    ],
)
def test_upgrade_refuses_what_the_login_shows_before_it_copies(
    cli, api, monkeypatch, *, folder, times, options, message
):
    nodes = [swarm.node(f"mgr-{number}") for number in (1, 2, 3)]
    nodes[2]["ManagerStatus"]["Reachability"] = "unreachable"
    api.on("GET /nodes", nodes)
    api.on("GET /nodes/mgr-3", nodes[2])
    machine = _machine(cli, "mgr-1", NodeFacts())
    machine.system = machine.system._replace(build_folder=folder, build_times=times)
    machine.upload = Mock(side_effect=CliError("the copy begins"))
    monkeypatch.setattr(NodeFinder, "find", lambda *_: {nodes[0]["ID"]: machine})
    monkeypatch.setattr(bundle, "read_build", lambda: Build(__version__, "own", (2,)))
    assert message in cli("upgrade", "--skip", "mgr-3", *options).err


def test_the_login_shows_the_build_that_setup_installed(tmp_path):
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


def test_the_error_of_a_script_arrives_whatever_it_says(cli):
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


def test_only_the_script_says_what_it_has_installed_and_warns_of():
    apt = "when_unlocked() { echo 'warning: of apt'; echo 'installed c'; }"
    commands = f"system=debian packages=(a b); {apt}"
    _, output = _bash(_script(f"{commands}; install_packages; warn 'own words'"))
    result = parse_script_result(output)
    assert (result.installed, result.warnings, result.error) == (["a", "b"], ["own words"], "")
    assert RESULT_MARK not in result.printed


def test_upgrade_stops_at_the_first_node_that_is_not_well(cli, api):
    names = ("wrk-1", "wrk-2")
    api.on("GET /nodes", [swarm.node(name) for name in names])
    nodes = [ClusterNode(swarm.node(name)["ID"], name) for name in names]
    old = NodeFacts(version="0.2.0", program="/old/swarmlet")
    first, second = (_machine(cli, name, old) for name in names)
    broken = NodeFacts(is_current=True, checks=(HostCheckResult("peers", PROBLEM, "no peer"),))
    first.request = lambda *_, **__: setattr(first, "node", broken)
    upgrade = rolling_upgrade.RollingUpgrade(cli.app(), {nodes[0].id: first, nodes[1].id: second})
    with pytest.raises(CliError, match="wrk-1 is not well: no peer") as raised:
        upgrade.run(nodes)
    assert "Not upgraded: wrk-2." in raised.value.outcome
    assert "sudo /old/swarmlet install" in raised.value.outcome
    second.request.assert_not_called()


@pytest.mark.parametrize(
    ("step", "state"),
    [
        ("_check", "No node was upgraded."),
        ("RollingUpgrade._upgrade", "The upgrade stopped at wrk-1. Not upgraded: wrk-2."),
    ],
)
def test_interrupted_upgrade_reports_its_progress_and_how_to_continue(
    cli, api, monkeypatch, step, state
):
    nodes = [swarm.node(name) for name in ("wrk-1", "wrk-2")]
    api.on("GET /nodes", nodes)
    machines = {node["ID"]: _machine(cli, node["ID"], NodeFacts()) for node in nodes}
    monkeypatch.setattr(NodeFinder, "find", lambda *_: machines)
    monkeypatch.setattr(Machine, "url", "ssh://a")
    monkeypatch.setattr(rolling_upgrade, "_check", Mock())
    monkeypatch.setattr(rolling_upgrade, "_back_up", Mock())
    monkeypatch.setattr(f"{rolling_upgrade.__name__}.{step}", Mock(side_effect=KeyboardInterrupt))
    result = cli("upgrade")
    assert result.status == 130
    assert f"{state} Repeat the command to continue." in result.err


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


@pytest.mark.parametrize("command", ["upgrade", "node add"])
def test_a_dns_setting_that_lego_cannot_serve_is_only_a_warning(cli, api, command):
    manager = swarm.node("mgr-1", leader=True)
    api.on("GET /nodes", [manager])
    api.on(f"GET /nodes/{manager['ID']}", manager)
    api.on("GET /swarm/unlockkey", {"UnlockKey": ""})
    checks = (HostCheckResult("lego", PROBLEM, "orders fail", "use a token"),)
    facts = NodeFacts(node_id=manager["ID"], is_current=True, checks=checks)
    app = cli.app()
    app.warn = Mock()
    if command == "upgrade":
        machine = _machine(cli, "mgr-1", NodeFacts())
        machine.request = lambda *_, **__: setattr(machine, "node", facts)
        upgrade = rolling_upgrade.RollingUpgrade(app, {manager["ID"]: machine})
        upgrade.run([ClusterNode(manager["ID"], "mgr-1")])
    else:
        machine = _machine(cli, "mgr-1", facts)
        machine.request.return_value = msgspec.to_builtins(facts)
        Enrolment(app, [machine]).verify(app.client.get)
    app.warn.assert_called_once_with("mgr-1: orders fail; use a token")


@pytest.mark.parametrize("pending", [["wrk-2"], []])
def test_upgrade_fails_if_an_upgraded_node_goes_down_later(cli, api, pending):
    api.on("GET /nodes", [swarm.node("wrk-1", state="down"), swarm.node("wrk-2")])
    ids = {name: swarm.node(name)["ID"] for name in ("wrk-1", "wrk-2")}
    machines = {ids[name]: _machine(cli, name, NodeFacts()) for name in ids}
    upgrade = rolling_upgrade.RollingUpgrade(cli.app(), machines)
    with pytest.raises(CliError, match="down or unreachable: wrk-1"):
        upgrade.run([ClusterNode(ids[name], name) for name in pending])
    machines[ids["wrk-2"]].request.assert_not_called()


def test_failed_upgrade_of_the_last_manager_warns_that_a_downgrade_may_be_impossible(cli, api):
    manager = swarm.node("mgr-1", leader=True)
    api.on("GET /nodes", [manager])
    api.on("GET /swarm/unlockkey", {"UnlockKey": ""})
    machine = _machine(cli, "mgr-1", NodeFacts(program="/old/swarmlet"))
    machine.request = Mock(side_effect=CliError("swarmletd does not start"))
    upgrade = rolling_upgrade.RollingUpgrade(cli.app(), {manager["ID"]: machine})
    with pytest.raises(CliError, match="does not start") as raised:
        upgrade.run([ClusterNode(manager["ID"], "mgr-1")])
    assert "format-raised" in raised.value.outcome


def test_backup_before_an_upgrade_names_its_restore_command(cli, api, tmp_path, monkeypatch):
    for variable in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / "my files"))
    api.on("GET /swarm", {"ID": "cluster"})
    monkeypatch.setattr(rolling_upgrade, "save_backup", save := Mock())
    app = cli.app()
    app.note = Mock()
    node = ClusterNode("1", "a", manager_address="10.0.0.1:2378")
    rolling_upgrade._back_up(app, "", None, node, "ssh://root@a")
    _, backup, get_passphrase = save.call_args.args
    preparation, _, restore = app.note.call_args.args[0].partition(", then run: ")
    assert "set the state of a aside" in preparation
    *words, file, path = shlex.split(restore)
    assert " ".join(words) == (
        "swarmlet -H ssh://root@a system restore --advertise-addr 10.0.0.1:2378 "
        "--listen-addr 0.0.0.0:2378 --passphrase-file"
    )
    assert path == str(backup)
    assert rolling_upgrade.read_passphrase(file, confirm=False) == get_passphrase()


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
def test_a_state_is_set_aside_only_if_the_last_start_has_refused_it(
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


@pytest.mark.parametrize(
    ("words", "logins"), [(["rm"], 1), (["demote"], 2), (["update", "--role=worker"], 2)]
)
def test_former_manager_is_taken_out_of_the_context(cli, api, store, words, logins):
    node = swarm.node("wrk-1", Role="manager")
    api.on("GET /nodes", [node])
    api.on("GET /nodes/wrk-1", node)
    api.on(f"DELETE /nodes/{node['ID']}", {})
    api.on(f"POST /nodes/{node['ID']}/update", {})
    assert cli("node", *words, "wrk-1").status == 0
    assert store.get("prod").hosts == ("ssh://root@wrk-2",)
    assert len(store.get("prod").machines) == logins


def test_promoted_node_is_added_to_the_context(cli, store):
    store.update(store.get("prod")._replace(hosts=("ssh://root@wrk-2",)))
    current_context.record_role(cli.app(), swarm.node("wrk-1")["ID"], "manager")
    assert store.get("prod").hosts == ("ssh://root@wrk-2", "ssh://root@wrk-1")


@pytest.mark.parametrize("manager_answers", [True, False])
def test_upgrade_repairs_silent_nodes_except_skipped_ones(store, monkeypatch, manager_answers):
    def connect(machine):
        if machine.name == "root@off":
            raise LoginFailed("cannot run commands")
        machine.system = machine.system._replace(hostname=machine.name.removeprefix("root@"))

    nodes = [swarm.node(name, state="down") for name in ("wrk-1", "wrk-2")]
    app = Mock(addresses=(SshAddress("root@wrk-2"),))
    app.client.get.side_effect = [nodes if manager_answers else DaemonUnreachable(Mock(), "")]
    repaired = []
    monkeypatch.setattr(rolling_upgrade, "resolve_node", lambda _, name: swarm.node(name))
    monkeypatch.setattr(Machine, "connect", connect)
    monkeypatch.setattr(Machine, "upload", Mock())
    monkeypatch.setattr(Machine, "repair", lambda machine, **_: repaired.append(machine.name))
    rolling_upgrade._repair_silent_nodes(app, ["root@off"], ["wrk-1"], allow_older=False)
    assert repaired == ["root@wrk-2"]


@pytest.mark.parametrize("name", ["wrk-1", "stranger"])
def test_upgrade_unlocks_a_silent_manager_of_its_own_cluster(store, monkeypatch, name):
    locked = (HostCheckResult("autolock", PROBLEM, "locked", "unlock"),)
    facts = NodeFacts(node_id=swarm.node(name)["ID"], checks=locked)
    app = Mock()
    app.client.get.side_effect = [[swarm.node("wrk-1", state="down")], {"UnlockKey": "key"}]
    monkeypatch.setattr(Machine, "connect", Mock())
    monkeypatch.setattr(Machine, "upload", lambda machine: setattr(machine, "node", facts))
    monkeypatch.setattr(Machine, "call_api", call_api := Mock())
    rolling_upgrade._repair_silent_nodes(app, [], [], allow_older=False)
    expected = [("POST", "/swarm/unlock", {"UnlockKey": "key"})] if name == "wrk-1" else []
    assert [call.args for call in call_api.call_args_list] == expected


def test_upgrade_does_not_log_in_to_a_skipped_node(store, monkeypatch):
    def connect(machine):
        machine.system = machine.system._replace(hostname=machine.name.removeprefix("root@"))

    monkeypatch.setattr(Machine, "connect", connect)
    nodes = [ClusterNode(swarm.node(name)["ID"], name) for name in ("wrk-1", "wrk-2")]
    finder = NodeFinder(Mock(addresses=store.get("prod").addresses), nodes)
    finder.find(nodes[1:], [])
    assert [machine.name for machine in finder.opened] == ["root@wrk-2"]
