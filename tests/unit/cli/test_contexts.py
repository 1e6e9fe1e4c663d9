"""Contexts: storing them, selecting one, and connecting by socket, TLS or ssh."""

import json
import os
import re
import shlex
import socket
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme
from swarmlet.cli import contexts
from swarmlet.cli.app import App
from swarmlet.cli.contexts import ConnectionFlags, ContextSelection, select_context
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.client.api import Client, SshAddress, TlsAddress
from swarmlet.client.connections import IdleConnections
from swarmlet.client.dial import (
    DEFAULT_SOCKET,
    DaemonTimeout,
    DaemonUnreachable,
    ManagerGone,
    SocketDenied,
)
from swarmlet.client.stdio import plain_socket

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Pieces, Upgraded, serve
from tests.unit.cli.conftest import Cli, Result

CERTS = Path("/certs")


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    for name in ("SWARMLET_HOST", "SWARMLET_CONTEXT", "SWARMLET_CERT_PATH", "DOCKER_CERT_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.fixture
def anywhere(tmp_path):
    """A command line without a preset socket, so that options and contexts select the daemon."""

    class Free(Cli):
        def app(self) -> None:
            return None

    return Free(tmp_path)


@pytest.fixture
def lab(tmp_path):
    """Another cluster, which has one service."""
    fake = FakeApi()
    fake.on("GET /services", [swarm.service("lab")])
    fake.on("HEAD /_ping", None)
    with serve(fake, tmp_path / "lab.sock"):
        yield fake


@pytest.fixture
def ssh(tmp_path, monkeypatch):
    """A fake ``ssh`` that runs its command locally; returns the file that logs its arguments."""
    folder = tmp_path / "bin"
    folder.mkdir()
    log = tmp_path / "ssh.args"
    for name, script in {
        "ssh": f'echo "$*" >>{log}; for far; do :; done; exec sh -c "$far"',
        "swarmlet": f'exec {sys.executable} -m swarmlet "$@"',
    }.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    return log


# -- selection -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "env", "current", "expected"),
    [
        (ConnectionFlags(), {}, "default", ContextSelection("default", "", "")),
        (ConnectionFlags(), {}, "prod", ContextSelection("prod", "", "context use")),
        (
            ConnectionFlags(),
            {"SWARMLET_CONTEXT": "lab"},
            "prod",
            ContextSelection("lab", "", "SWARMLET_CONTEXT"),
        ),
        (
            ConnectionFlags(),
            {"SWARMLET_HOST": "/a", "SWARMLET_CONTEXT": "lab"},
            "prod",
            ContextSelection("default", "/a", "SWARMLET_HOST"),
        ),
        (
            ConnectionFlags(context="x"),
            {"SWARMLET_HOST": "/a"},
            "prod",
            ContextSelection("x", "", "--context"),
        ),
        (
            ConnectionFlags(host="/b"),
            {"SWARMLET_CONTEXT": "lab"},
            "prod",
            ContextSelection("default", "/b", "-H"),
        ),
        (
            ConnectionFlags(context="default"),
            {"SWARMLET_CONTEXT": "lab"},
            "prod",
            ContextSelection("default", "", "--context"),
        ),
    ],
)
def test_flags_override_the_environment_which_overrides_the_current_context(
    given, env, current, expected
):
    assert select_context(given, env, current) == expected


def test_a_host_and_a_context_exclude_each_other(anywhere):
    assert anywhere("-H", "/a", "--context", "x", "service", "ls").status == 2


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("unix:///a.sock", Path("/a.sock")),
        ("tcp://mgr-1", TlsAddress("mgr-1", 2376, CERTS)),
        ("tcp://[fd00::1]:99", TlsAddress("fd00::1", 99, CERTS)),
        ("ssh://lab-1", SshAddress("lab-1")),
        ("ssh://Root@Lab-1:2222", SshAddress("Root@Lab-1", 2222)),
        ("ssh://me@[fd00::1]:2222", SshAddress("me@fd00::1", 2222)),
        ("ssh://me@lab-1/run/x.sock", SshAddress("me@lab-1", 0, Path("/run/x.sock"))),
    ],
)
def test_host_urls_are_parsed_and_formatted(text, place):
    assert contexts.parse_host(text, CERTS) == place
    assert contexts.parse_host(contexts.format_host(place), CERTS) == place


@pytest.mark.parametrize(
    "host",
    ["", "a.sock", "http://x", "tcp://", "tcp://x:0", "tcp://x:99999", "tcp://a/b", "ssh://",
     "ssh://-oProxyCommand=rm", "ssh://me:word@host", "ssh://a b"],
)  # fmt: skip
def test_invalid_host_urls_are_refused(host):
    with pytest.raises(BadValue, match="cannot use the host"):
        contexts.parse_host(host, CERTS)


# -- storage ---------------------------------------------------------------------------------------


def test_context_can_be_created_used_listed_and_removed(anywhere, lab, tmp_path):
    socket = f"unix://{tmp_path}/lab.sock"
    assert anywhere("context", "create", "lab", socket, "--description", "to try").out == "lab\n"
    assert anywhere("--context", "lab", "service", "ls", "--format", "{{.Name}}").out == "lab\n"
    assert anywhere("context", "use", "lab").out == "lab\n"
    assert anywhere("service", "ls", "--format", "{{.Name}}").out == "lab\n"
    shown = [
        json.loads(line)
        for line in anywhere("context", "ls", "--format", "json").out.split("\n")[:-1]
    ]
    assert shown == [
        {"Name": "default", "Hosts": f"unix://{DEFAULT_SOCKET}", "Description": "", "ChosenBy": ""},
        {"Name": "lab", "Hosts": socket, "Description": "to try", "ChosenBy": "context use"},
    ]
    [context] = json.loads(anywhere("context", "inspect", "lab").out)
    assert context["Hosts"] == [socket]
    assert anywhere("context", "rm", "lab").status == 2
    assert anywhere("context", "rm", "--force", "lab").out == "lab\n"
    assert anywhere("context", "ls", "-q").out == "default\n"
    assert anywhere("--context", "lab", "service", "ls").status == 3
    assert len(lab.requests) == 2


def test_context_use_warns_if_swarmlet_host_overrides_it(anywhere, monkeypatch):
    anywhere("context", "create", "lab", "unix:///lab.sock")
    monkeypatch.setenv("SWARMLET_HOST", "unix:///other.sock")
    assert "SWARMLET_HOST is set, and takes precedence" in anywhere("context", "use", "lab").err
    line = anywhere("context", "ls").out.splitlines()[1]
    assert line.split() == ["default", "unix:///other.sock", "SWARMLET_HOST"]


def test_certificates_are_kept_for_their_owner_only(anywhere, tmp_path):
    ca = trustme.CA()
    own = ca.issue_cert("laptop")
    certs = tmp_path / "laptop"
    certs.mkdir()
    ca.cert_pem.write_to_path(certs / "ca.pem")
    own.private_key_pem.write_to_path(certs / "key.pem")
    own.cert_chain_pems[0].write_to_path(certs / "cert.pem")
    result = anywhere("context", "create", "prod", "tcp://mgr-1", "--certs", str(certs))
    assert result.status == 0, result.err
    kept = tmp_path / "config/swarmlet/contexts"
    files = {file.name: stat.S_IMODE(file.stat().st_mode) for file in (kept / "prod").iterdir()}
    assert files == dict.fromkeys(("ca.pem", "cert.pem", "key.pem", "context.json"), 0o600)
    assert stat.S_IMODE((kept / "prod").stat().st_mode) == 0o700
    assert [folder.name for folder in kept.iterdir()] == ["prod"]


@pytest.mark.parametrize(
    ("args", "status", "message"),
    [
        (["create", "lab", "unix:///x"], 2, "the context lab already exists"),
        (["create", "default", "unix:///x"], 2, "cannot be called"),
        (["create", "../x", "unix:///x"], 2, "cannot be called"),
        (["create", "new", "tcp://mgr-1", "--certs", "/none"], 7, "ca.pem, cert.pem and key.pem"),
        (["use", "nope"], 3, "there is no context nope"),
        (["rm", ".."], 3, "there is no context .."),
        (["inspect", "nope"], 3, "there is no context nope"),
    ],
)
def test_invalid_context_commands_are_refused(anywhere, args, status, message):
    anywhere("context", "create", "lab", "unix:///lab.sock")
    result = anywhere("context", *args)
    assert (result.status, message in result.err) == (status, True), result.err


def test_a_broken_context_can_be_removed(anywhere, tmp_path):
    anywhere("context", "create", "lab", "unix:///lab.sock")
    (tmp_path / "config/swarmlet/contexts/lab/context.json").write_text("[]")
    assert "cannot be read" in anywhere("--context", "lab", "service", "ls").err
    assert anywhere("context", "rm", "lab").status == 0


# -- connections -----------------------------------------------------------------------------------


def test_the_next_manager_is_tried_when_one_does_not_answer(anywhere, lab, tmp_path):
    dead = [f"unix://{tmp_path}/dead-{i}" for i in (1, 2)]
    anywhere("context", "create", "lab", *dead, f"unix://{tmp_path}/lab.sock")
    assert anywhere("--context", "lab", "service", "ls", "--format", "{{.Name}}").out == "lab\n"
    anywhere("context", "create", "gone", *dead)
    gone = anywhere("--context", "gone", "service", "ls")
    assert gone.status == 6
    assert "cannot reach any of 2 managers" in gone.err
    assert f"{tmp_path}/dead-2: the socket does not exist" in gone.err


def test_client_keeps_using_the_manager_that_answered(lab, tmp_path):
    client = Client(tmp_path / "dead", (tmp_path / "lab.sock",))
    client.get("/services")
    assert client.path == tmp_path / "lab.sock"


def test_idle_connection_may_be_taken_by_another_thread():
    """Commands that query all nodes share one client between threads."""

    class Taken(list[Any]):
        """An empty list that claims to have an item, as if another thread had just taken it."""

        def __bool__(self) -> bool:
            return True

    idle = IdleConnections()
    idle._by_address[SshAddress("lab-1")] = Taken()
    assert idle.take(SshAddress("lab-1")) is None


def _over_ssh(cli: Cli, tmp_path: Path, *command: str) -> Result:
    return cli("-H", f"ssh://me@lab-1:2222{tmp_path}/lab.sock", *command)


def test_call_over_ssh_runs_dial_stdio_on_the_host(anywhere, lab, ssh, tmp_path):
    lab.on("GET /nodes", [swarm.node("mgr-1")])
    result = _over_ssh(anywhere, tmp_path, "node", "ls", "-q")
    assert result == Result(0, f"{swarm.node('mgr-1')['ID']}\n", "")
    [args] = ssh.read_text().splitlines()
    assert args.startswith("-T -o ControlMaster=auto ")
    assert args.endswith(f" -p 2222 -- me@lab-1 swarmlet -H unix://{tmp_path}/lab.sock dial-stdio")


def test_the_clients_of_a_command_share_one_ssh_until_the_command_ends(lab, ssh, tmp_path):
    app = App(SshAddress("lab-1", path=tmp_path / "lab.sock"))
    app.client.get("/services")
    with closing(app.client_with_timeout(timeout=30)) as other:
        other.get("/services")
    app.client.get("/services")
    assert len(ssh.read_text().splitlines()) == 1
    app.close()
    app.client.get("/services")
    app.close()
    assert len(ssh.read_text().splitlines()) == 2


def test_the_first_request_reuses_the_ssh_connection_that_was_opened_in_advance(lab, ssh, tmp_path):
    with closing(App(SshAddress("lab-1", path=tmp_path / "lab.sock"))) as app:
        app.begin_connecting()
        with mock.patch("subprocess.Popen", side_effect=AssertionError("a second ssh")):
            assert app.client.get("/services")


def test_an_upgraded_request_takes_the_ssh_connection_that_was_opened_in_advance(
    lab, ssh, tmp_path
):
    lab.on("POST /exec/x/start", Upgraded(lambda sock: sock.sendall(b"hello")))
    with closing(App(SshAddress("lab-1", path=tmp_path / "lab.sock"))) as app:
        app.begin_connecting()
        with mock.patch("subprocess.Popen", side_effect=AssertionError("a second ssh")):
            app.begin_connecting()
            with app.client.upgrade("/exec/x/start", {}) as stream:
                assert stream.makefile("rb").read() == b"hello"


def test_an_upgraded_request_connects_anew_if_the_login_in_advance_has_failed(lab, ssh, tmp_path):
    """A build lies between the two, and the manager may be back after it."""
    lab.on("POST /exec/x/start", Upgraded(lambda sock: sock.sendall(b"hello")))
    popen = subprocess.Popen
    with closing(App(SshAddress("lab-1", path=tmp_path / "lab.sock"))) as app:
        with mock.patch("subprocess.Popen", lambda _, **options: popen(["false"], **options)):
            app.begin_connecting()
        with app.client.upgrade("/exec/x/start", {}) as stream:
            assert stream.makefile("rb").read() == b"hello"


def test_a_failed_early_ssh_login_is_reported_at_the_first_request_and_not_repeated(ssh, tmp_path):
    with closing(App(SshAddress("lab-1", path=tmp_path / "none.sock"))) as app:
        app.begin_connecting()
        with pytest.raises(DaemonUnreachable) as raised:
            app.client.get("/services")
    assert "the socket does not exist" in raised.value.why
    assert len(ssh.read_text().splitlines()) == 1


@pytest.mark.parametrize(("line", "begins"), [("stack deploy", True), ("stack deploy -h", False)])
def test_a_deployment_begins_to_connect_before_it_is_loaded_but_its_help_does_not(
    anywhere, line, begins
):
    with mock.patch.object(App, "begin_connecting") as begin:
        anywhere(*line.split())
    assert begin.called == begins


def test_an_idle_ssh_connection_is_reused_only_for_its_own_host(lab, ssh, tmp_path):
    with closing(IdleConnections()) as idle:
        Client(SshAddress("lab-1", path=tmp_path / "lab.sock"), idle=idle).get("/services")
        with pytest.raises(DaemonUnreachable, match="lab-2"):
            Client(SshAddress("lab-2", path=tmp_path / "none.sock"), idle=idle).get("/services")


@pytest.mark.parametrize(
    ("flag", "env", "is_plain"),
    [
        ("", {}, True),
        ("", {"SWARMLET_HOST": "unix:///b.sock", "SWARMLET_CONTEXT": "lab"}, True),
        ("unix:///a.sock", {"SWARMLET_HOST": "unix:///b.sock"}, True),
        ("ssh://lab-1", {}, False),
        ("unix://a.sock", {}, False),
        ("", {"SWARMLET_HOST": "tcp://lab-1"}, False),
        ("", {"SWARMLET_CONTEXT": "lab"}, False),
        ("", {"SWARMLET_CREDENTIAL": ""}, False),
    ],
)
def test_the_fast_path_of_dial_stdio_finds_the_same_socket_as_other_commands_or_declines(
    tmp_path, flag, env, is_plain
):
    env = env | {"XDG_CONFIG_HOME": str(tmp_path)}
    found = plain_socket(["-H", flag, "dial-stdio"] if flag else ["dial-stdio"], env)
    expected = str(contexts.resolve_addresses(ConnectionFlags(flag), env)[0]) if is_plain else None
    assert found == expected


def test_dial_stdio_obeys_the_context_that_is_in_use_on_the_host(anywhere, lab, ssh, tmp_path):
    anywhere("context", "create", "lab", f"unix://{tmp_path}/lab.sock")
    anywhere("context", "use", "lab")
    assert plain_socket(["dial-stdio"], os.environ) is None
    assert anywhere("-H", "ssh://lab-1", "service", "ls", "--format", "{{.Name}}").out == "lab\n"


def test_dial_stdio_relays_without_loading_the_command_line(lab, tmp_path):
    python = [sys.executable, "-X", "importtime", "-m", "swarmlet"]
    done = subprocess.run(
        [*python, "-H", f"unix://{tmp_path}/lab.sock", "dial-stdio"],
        input=b"GET /services HTTP/1.1\r\n\r\n",
        capture_output=True,
        check=True,
        timeout=60,
    )
    assert done.stdout.startswith(b"HTTP/1.1 200")
    loaded = set(re.findall(r"\| +(swarmlet\S*|click|ssl)$", done.stderr.decode(), re.MULTILINE))
    assert loaded == {"swarmlet", "swarmlet.client", "swarmlet.client.stdio"}


def test_streams_and_upgraded_connections_work_over_ssh(lab, ssh, tmp_path):

    def shout(sock) -> None:
        received = b""
        while piece := sock.recv(100):  # until the other end has ended its direction
            received += piece
        sock.sendall(received.upper())

    lab.on("GET /events", Pieces([b"one", b"two"]))
    lab.on("POST /exec/x/start", Upgraded(shout))
    client = Client(SshAddress("lab-1", path=tmp_path / "lab.sock"))
    assert b"".join(client.stream("/events")) == b"onetwo"
    with client.upgrade("/exec/x/start", {}) as stream:
        stream.sendall(b"hello")
        stream.send_eof()
        received = b""
        while not stream.at_eof:
            stream.receive()
            received += stream.read_buffered()
    assert received == b"HELLO"


def test_confirmation_names_the_remote_host(anywhere, lab, ssh, tmp_path):
    result = _over_ssh(anywhere, tmp_path, "network", "prune")
    assert result.status == 7
    assert "The command goes to ssh://me@lab-1:2222" in result.err


def test_errors_of_ssh_and_of_the_remote_side_are_shown(anywhere, tmp_path, ssh, monkeypatch):
    far = _over_ssh(anywhere, tmp_path, "service", "ls")  # the far side finds no socket
    assert far.status == 6
    assert "cannot reach the swarmlet daemon on ssh://me@lab-1:2222" in far.err
    assert "the socket does not exist" in far.err
    (ssh.parent / "bin/ssh").write_text(
        "#!/bin/sh\necho 'me@lab-1: Permission denied' >&2; exit 255"
    )
    refused = _over_ssh(anywhere, tmp_path, "service", "ls")
    assert "  why:  me@lab-1: Permission denied\n" in refused.err
    assert "ssh me@lab-1 swarmlet version" in refused.err
    (ssh.parent / "bin/ssh").write_text(
        "#!/bin/sh\necho 'mux_client_request_session: session request failed' >&2"
    )
    unshared = _over_ssh(anywhere, tmp_path, "service", "ls")
    assert (unshared.status, "mux_client" in unshared.err) == (6, False)
    monkeypatch.setenv("PATH", "/none")
    assert "there is no ssh on this machine" in _over_ssh(anywhere, tmp_path, "service", "ls").err


@pytest.mark.parametrize("state", ["active/worker", "inactive", "locked", "error"])
def test_a_context_passes_over_a_host_that_is_no_longer_a_manager(
    anywhere, lab, ssh, tmp_path, state
):
    former = FakeApi()
    former.headers["Swarm"] = state
    former.on("HEAD /_ping", None)
    former.refuse("GET /services", 503, "This node is not a swarm manager.")
    hosts = {name: f"ssh://{name}{tmp_path}/{name}.sock" for name in ("former", "lab", "down")}
    anywhere("context", "create", "with", hosts["former"], hosts["lab"])
    anywhere("context", "create", "without", hosts["former"], hosts["down"])
    with serve(former, tmp_path / "former.sock"):
        assert (
            anywhere("--context", "with", "service", "ls", "--format", "{{.Name}}").out == "lab\n"
        )
        without = anywhere("--context", "without", "service", "ls").err
    assert "not a swarm manager" in without
    assert f"warning: cannot reach the swarmlet daemon on {hosts['down']}" in without


def test_a_slow_manager_is_waited_for_before_a_worker_is_asked(lab, tmp_path):
    manager, worker = SshAddress("a"), SshAddress("b")

    class SlowLine(IdleConnections):
        def dial(self, address, timeout, *, needs_manager=False):
            if address == worker and needs_manager:
                raise ManagerGone(address)
            if timeout < 20:
                raise DaemonTimeout(address, "no answer")
            return super().dial(tmp_path / "lab.sock", timeout)

        def keep(self, connection):
            connection.close()

    client = Client(manager, [worker], idle=SlowLine())
    client.get("/services")
    assert client.path == manager


def test_a_context_begins_with_the_manager_that_answered_last(anywhere, lab, tmp_path):
    hosts = [f"unix://{tmp_path}/{name}.sock" for name in ("down", "lab")]
    anywhere("context", "create", "prod", *hosts)
    assert anywhere("--context", "prod", "service", "ls").status == 0
    assert json.loads(anywhere("context", "inspect", "prod").out)[0]["Hosts"] == hosts[::-1]


def test_unlock_finds_the_locked_manager_of_a_context(anywhere, lab, tmp_path):
    locked = FakeApi()
    lab.on("GET /info", {"Swarm": {"LocalNodeState": "active"}})
    locked.on("GET /info", {"Swarm": {"LocalNodeState": "locked"}})
    locked.on("POST /swarm/unlock", None)
    hosts = [f"unix://{tmp_path}/{name}.sock" for name in ("down", "lab", "locked")]
    anywhere("context", "create", "prod", *hosts)
    with serve(locked, tmp_path / "locked.sock"):
        assert anywhere("--context", "prod", "unlock").status == 0


@pytest.mark.parametrize("is_older", [False, True])
def test_a_remote_user_who_may_not_open_the_socket_gets_the_host_with_sudo(
    anywhere, ssh, tmp_path, monkeypatch, is_older
):
    denied = (
        "error: you are not allowed to open /run/swarmlet.sock\n  why:  only root and the "
        "socket's group can open it, as it gives full control of the node\n  fix:  sudo"
    )
    if not is_older:
        with monkeypatch.context() as patch:
            patch.setattr(SocketDenied, "why", "any words")
            patch.setattr(socket.socket, "connect", mock.Mock(side_effect=PermissionError))
            denied = anywhere("-H", f"unix://{tmp_path}/denied.sock", "dial-stdio").err
    (tmp_path / "bin/swarmlet").write_text(f"#!/bin/sh\necho {shlex.quote(denied)} >&2; exit 7")
    assert "'ssh://lab-1?sudo'" in anywhere("-H", "ssh://lab-1", "service", "ls").err


def test_doctor_fix_refuses_a_remote_host(anywhere, lab, ssh, tmp_path):
    """The command would check the remote machine, but change the local one."""
    result = _over_ssh(anywhere, tmp_path, "doctor", "--fix", "ip-forward")
    assert result.status == 2
    assert "commands go to ssh://me@lab-1:2222" in result.err
    assert not lab.requests


@pytest.mark.parametrize("verb", ["inspect", "rm"])
def test_inspect_and_rm_of_the_default_context_explain_what_it_is(anywhere, verb):
    """``context ls`` lists it, so "not found" would be misleading."""
    result = anywhere("context", verb, "default")
    assert result.status == 2
    assert "the daemon of this machine" in result.err


def test_an_unreadable_current_context_is_an_error_and_does_not_select_the_local_daemon(
    monkeypatch,
):
    store = contexts.open_context_store(os.environ)
    store.create("lab", ["ssh://lab-1"], "", {})
    store.use("lab")
    monkeypatch.setattr(Path, "read_text", mock.Mock(side_effect=PermissionError(13, "denied")))
    with pytest.raises(CliError, match="which context"):
        contexts.resolve_addresses(ConnectionFlags(), os.environ)
    assert contexts.resolve_addresses(ConnectionFlags(host="unix:///a"), {**os.environ})
