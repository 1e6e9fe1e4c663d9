"""Common failures: each prints a few lines with advice, and has its own exit status."""

import errno
import os
import socket
import ssl
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from swarmlet.cli.app import wants_color
from swarmlet.cli.main import run
from swarmlet.client import dial
from swarmlet.client.api import Client, DaemonTimeout, DaemonUnreachable, SocketDenied
from swarmlet.runtime import systemd

from tests.fakes import swarm

REFUSALS = [
    (404, "service nope not found", "not-found", 3),
    (409, "name conflicts with an existing object: service web already exists", "conflict", 4),
    (403, "no", "not-allowed", 7),
    (400, "invalid cpu value", "invalid", 8),
    (501, "later", "not-supported", 16),
    (503, "gone", "unavailable", 6),
    (500, "boom", "failed", 1),
]


def _run(*args: str) -> tuple[int, str, str]:
    with CliRunner().isolation() as (out, err, _):
        status = run(args)
        return status, out.getvalue().decode(), err.getvalue().decode()


def test_missing_daemon_error_has_the_socket_the_cause_and_the_fix(tmp_path):
    path = tmp_path / "none.sock"
    status, out, err = _run("-H", f"unix://{path}", "node", "ls")
    assert (status, out) == (6, "")
    assert err.splitlines() == [
        f"error: cannot reach the swarmlet daemon on {path}",
        "  why:  the socket does not exist: the daemon does not run, or it uses another socket",
        "  fix:  start it, or set its socket with -H unix://PATH",
        "  code: daemon-unreachable   exit status 6",
    ]


def test_a_dead_socket_is_told_apart_from_a_missing_one(tmp_path):
    path = tmp_path / "dead.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    status, _, err = _run("-H", f"unix://{path}", "service", "ls")
    assert status == 6
    assert "the daemon ended without removing it" in err


def test_hung_daemon_error_advises_a_restart(tmp_path):
    path = tmp_path / "hung.sock"
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(path))
        hung.listen()
        with pytest.raises(DaemonTimeout) as caught:
            Client(path, timeout=0.01).get("/nodes")
    assert caught.value.advice == "if it hangs, restart swarmletd (containers continue)"


@pytest.mark.parametrize("address", [dial.TlsAddress("a", 2376, Path()), dial.SshAddress("a")])
@pytest.mark.parametrize(
    "failure", [TimeoutError, ConnectionResetError, BrokenPipeError, ssl.SSLEOFError]
)
def test_the_first_advice_for_a_manager_that_may_be_slow_is_to_try_again(address, failure):
    with pytest.raises(DaemonUnreachable) as caught, dial.connection_errors(address, 1):
        raise failure
    advice = caught.value.advice
    assert "try again" in advice.partition(";")[0]
    assert "--remote-access" not in advice
    assert "restore" not in advice


@pytest.mark.parametrize("code", [errno.EHOSTUNREACH, errno.ENETUNREACH])
def test_a_manager_that_is_off_is_not_taken_for_one_without_remote_access(code):
    demoted, off = dial.TlsAddress("a", 2376, Path()), dial.TlsAddress("b", 2376, Path())
    failed = {}
    for address, failure in ((demoted, ConnectionRefusedError()), (off, OSError(code, "no route"))):
        with pytest.raises(DaemonUnreachable) as caught, dial.connection_errors(address, 1):
            raise failure
        failed[address] = caught.value
    for error in (failed[off], dial.NoneReachable(failed)):
        assert "machine is up" in error.advice
        assert "--remote-access" not in error.advice


def test_a_closed_port_may_be_that_of_a_former_manager():
    address = dial.TlsAddress("a", 2376, Path())
    with pytest.raises(DaemonUnreachable) as caught, dial.connection_errors(address, 1):
        raise ConnectionRefusedError
    assert "demoted or removed, use the address of another" in caught.value.advice


def test_advice_mentions_systemctl_only_if_the_unit_is_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(dial, "DEFAULT_SOCKET", tmp_path / "swarmlet.sock")
    monkeypatch.setattr(systemd, "FILE", tmp_path / "swarmletd.service")
    unreachable = partial(DaemonUnreachable, dial.DEFAULT_SOCKET, "it does not run")
    silent = partial(DaemonTimeout, dial.DEFAULT_SOCKET, "no answer")
    assert f"sudo {systemd.program_path()} install" in (unreachable().advice or "")
    assert "systemctl" not in f"{unreachable().advice} {silent().advice}"
    systemd.FILE.touch()
    assert "sudo systemctl start swarmletd" in (unreachable().advice or "")
    assert "sudo systemctl restart swarmletd" in (silent().advice or "")


def test_regular_file_at_the_socket_path_gives_a_short_error_and_exit_status_6(tmp_path):
    path = tmp_path / "file"
    path.write_text("")
    status, _, err = _run("-H", f"unix://{path}", "service", "ls")
    assert status == 6
    assert len(err.splitlines()) == 4


def test_permission_denied_is_exit_status_7(monkeypatch):
    def denied(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("socket.socket.connect", denied)
    status, _, err = _run("service", "ls")
    assert status == 7
    assert "run the command with sudo" in err
    with pytest.raises(SocketDenied):
        Client().get("/info")


def test_non_http_response_is_reported(tmp_path):
    path = tmp_path / "odd.sock"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen(1)
        code = (
            "import sys; from swarmlet.cli.main import main; main(sys.argv[1:])",
            *("-H", f"unix://{path}", "service", "ls"),
        )
        with subprocess.Popen([sys.executable, "-c", *code], stderr=subprocess.PIPE) as child:
            peer, _ = server.accept()
            peer.recv(4096)
            peer.sendall(b"SSH-2.0-OpenSSH_9.2\r\n")
            peer.close()
            _, err = child.communicate(timeout=30)
    assert child.returncode == 6
    assert b"the answer is not HTTP" in err


@pytest.mark.parametrize(("status", "message", "code", "exit_status"), REFUSALS)
def test_errors_without_a_code_keep_their_message_and_map_to_an_exit_status(
    api, cli, status, message, code, exit_status
):
    api.refuse("GET /services/web", status, message)
    result = cli("service", "inspect", "web")
    assert result.status == exit_status
    assert result.err.startswith(f"error: {message}\n")
    assert f"code: {code}   exit status {exit_status}" in result.err


def test_the_prefix_of_an_error_of_dockers_swarm_is_left_out(api, cli):
    api.refuse("GET /services", 503, "rpc error: code = Unavailable desc = no leader")
    assert cli("service", "ls").err.startswith("error: no leader\n")


def test_api_error_cannot_send_escape_sequences_to_the_terminal(api, cli):
    api.refuse("GET /services", 500, "\x1b[2Jboom\x07")
    assert "\x1b" not in cli("service", "ls").err


@pytest.mark.parametrize(
    ("args", "status", "words"),
    [
        (["frobnicate"], 2, "no command swarmlet frobnicate"),
        (["service", "lss"], 2, "did you mean ls"),
        (["service", "ls", "--nope"], 2, "no such option"),
        (["service", "create"], 2, "missing argument"),
        (["service", "ls", "-f", "colour=red"], 2, "the keys are id, label, mode, name"),
        (["service", "ls", "-f", "name"], 2, "KEY=VALUE"),
        (["service", "ls", "-H", "x"], 2, "before the command"),
        (["-H", "http://1.2.3.4", "service", "ls"], 2, "tcp://HOST:2376"),
        (["-H", "tcp://:5", "service", "ls"], 2, "use tcp://HOST"),
        (["--certs", "/x", "-H", "tcp://h", "service", "ls"], 7, "swarmlet client create creates"),
        (["-H", "swarm.sock", "service", "ls"], 2, "absolute"),
        (["service", "update", "web"], 2, "nothing to change"),
        (["update"], 2, "nothing to change"),
        (["update", "--cert-expiry", "soon"], 2, "a length of time"),
        (["service", "scale", "web"], 2, "SERVICE=REPLICAS"),
        (["service", "create", "--limit-memory", "lots", "x"], 2, "a size such as 64M"),
        (["service", "create", "--replicas", "two", "x"], 2, "a whole number"),
        (["service", "create", "--mode", "global", "--replicas", "2", "x"], 2, "is global"),
        (["service", "create", "--constraint", "disk", "x"], 2, "KEY==VALUE"),
        (["service", "create", "--mount", "type=bind,target=/x", "x"], 2, "needs a source"),
        (["service", "create", "--restart-condition", "never", "x"], 2, "none, on-failure, any"),
        (["service", "create", "--no-healthcheck", "--health-cmd", "x", "y"], 2, "together"),
        (["join", "--token", "secret", "10.0.0.1"], 2, "not a join token"),
        (["stack", "deploy", "shop"], 2, "missing option"),
        (["stack", "deploy", "-c", "/nonexistent.yml", "shop"], 8, "No such file"),
        (["stack", "deploy", "-c", "-", "a b"], 2, "the name of the stack"),
        (["network", "connect", "ov", "c"], 16, "not supported"),
        (["ca", "--cert-expiry", "1h"], 2, "add --rotate"),
        (["ca", "--rotate", "--ca-cert", __file__], 2, "a certificate and its key"),
        (["create", "--rm", "-it", "busybox"], 16, "single containers"),
        (["ps", "-a"], 16, "task ls"),
        (["service", "ls", "--format", "{{range .}}"], 2, "--format does not understand"),
    ],
)
def test_typing_mistakes_fail_with_advice_and_change_nothing(cli, api, args, status, words):
    api.on("GET /services", [swarm.service("web")])
    result = cli(*args)
    assert result.status == status, result.err
    assert words in result.err
    assert "Traceback" not in result.err
    assert f"exit status {status}" in result.err
    assert not [r for r in api.requests if r.method != "GET"], "nothing may be changed"


def test_crash_log_has_the_traceback_and_no_join_token(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("swarmlet.client.api.Client.call", lambda *_, **__: 1 / 0)
    status, _, err = _run("join", "--token", "SWMTKN-1-aaa-secret", "10.0.0.1:2377")
    assert status == 1
    assert "Traceback" not in err
    [log] = tmp_path.iterdir()
    assert str(log) in err
    assert "ZeroDivisionError" in log.read_text()
    assert "secret" not in log.read_text()


def test_ctrl_c_is_exit_status_130(monkeypatch):
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("swarmlet.client.api.Client.call", interrupt)
    assert _run("service", "ls")[0] == 130


def test_debug_shows_the_chain_of_causes(tmp_path):
    _, _, err = _run("--debug", "-H", f"unix://{tmp_path}/none", "service", "ls")
    assert "caused by: FileNotFoundError" in err


def test_a_closed_pipe_is_no_failure():
    """``swarmlet --help | head -1`` ends quietly."""
    command = [sys.executable, "-m", "swarmlet", "--help"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert child.stderr is not None
        child.stdout.close()
        assert child.stderr.read() == b""


@pytest.mark.parametrize("name", ["NO_COLOR", "TERM"])
def test_colour_is_off_when_the_user_says_so(name):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TERM", "xterm")
        patch.delenv("NO_COLOR", raising=False)
        assert wants_color("auto", terminal=True)
        patch.setenv(name, "dumb")
        assert not wants_color("auto", terminal=True)
        assert wants_color("always", terminal=False)


@pytest.mark.parametrize(
    "args", [("--version",), ("version",), ("completion", "bash"), ("--help",)]
)
def test_full_disk_under_the_output_is_an_error_not_a_crash(tmp_path, args):
    """No crash log is written, because it may land on the same disk."""
    with Path("/dev/full").open("w") as full:
        ran = subprocess.run(
            [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/none", *args],
            stdout=full,
            stderr=subprocess.PIPE,
            env=os.environ | {"TMPDIR": str(tmp_path)},
            text=True,
            check=False,
        )
    assert ran.returncode == 1
    assert ran.stderr.splitlines() == [
        "error: the output cannot be written: No space left on device",
        "  why:  the command itself may have succeeded",
        "  fix:  free space for the output, and check the result before you repeat the command",
        "  code: failed   exit status 1",
    ]
    assert list(tmp_path.iterdir()) == []


def test_crash_is_reported_even_if_its_log_cannot_be_written(cli, monkeypatch):
    def boom(*_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr("swarmlet.client.api.Client.get", boom)
    monkeypatch.setattr("tempfile.NamedTemporaryFile", mock.Mock(side_effect=OSError(28, "full")))
    result = cli("service", "ls")
    assert result.status == 1
    assert "swarmlet itself failed: ZeroDivisionError" in result.err
    assert "--debug" in result.err


def test_an_expiry_of_zero_is_refused_instead_of_becoming_90_days(cli, api):
    result = cli("client", "create", "ci", "--credential", "--expiry", "0s")
    assert result.status == 2
    assert "--expiry: the time must be more than 0" in result.err
    assert not api.requests
