"""How a command handles complete, truncated and unexpected responses on its socket."""

import json
import socket
import subprocess
import sys
import threading

import pytest

LABELS = {"swarmlet.scale.max": "4", "swarmlet.scale.current": "2"}
BODY = json.dumps([{"ID": "a" * 25, "Spec": {"Name": "wéb", "Labels": LABELS}}]).encode()
OK = b"HTTP/1.1 200 OK\r\n"
WHOLE = b"Content-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n2\r\n%s\r\n%x\r\n%s\r\n0\r\n\r\n" % (
    BODY[:2],
    len(BODY) - 2,
    BODY[2:],
)


def run_against(response, tmp_path):
    """Run ``service ls`` against a socket that sends one response; return status and output."""
    path = tmp_path / "api.sock"
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()

        def answer():
            with server.accept()[0] as connection:
                connection.recv(9999)
                connection.sendall(response)

        threading.Thread(target=answer, daemon=True).start()
        argv = [sys.executable, "-m", "swarmlet", "-H", str(path), "service", "ls"]
        return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize("rest", [WHOLE, CHUNKED, b"\r\n" + BODY], ids=["length", "chunks", "end"])
def test_a_response_is_read_by_content_length_chunks_or_eof(rest, tmp_path):
    done = run_against(OK + rest, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert "wéb" in done.stdout
    assert "(auto 1-4)" in done.stdout


@pytest.mark.parametrize(
    ("response", "status", "message"),
    [
        (OK + b"swarmlet-stale: no leader\r\n" + WHOLE, 0, "may be old: no leader"),
        (b'HTTP/1.1 503 No\r\n\r\n{"message": "not a manager"}', 6, "not a manager"),
        (OK + WHOLE[:-3], 6, "in the middle of an answer"),
        (OK + CHUNKED[:-5], 6, "in the middle of an answer"),
        (b"", 6, "without an answer"),
        (b"SSH-2.0-OpenSSH\r\n", 6, "not HTTP"),
    ],
    ids=["stale", "refused", "cut", "cut between chunks", "silent", "not HTTP"],
)
def test_a_stale_or_broken_answer_is_reported(response, status, message, tmp_path):
    done = run_against(response, tmp_path)
    assert done.returncode == status
    assert message in done.stderr
