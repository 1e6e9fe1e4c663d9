"""A real leader sends messages and heartbeats to a receiver on its host's loopback."""

import json
import subprocess
import sys
from functools import partial

import pytest

from tests.e2e.cluster import eventually

HOSTS = (1, 0)

URL = "http://127.0.0.1:8099/s3cret"

RECEIVER = """
import http.server

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if "gone" in self.path:
            return self.send_error(404, explain=self.path)
        print(body.decode() or '"heartbeat"', flush=True)
        self.send_response(204)
        self.end_headers()
    do_POST = do_GET

server = http.server.HTTPServer(("127.0.0.1", 8099), Handler)
print('"listening"', flush=True)
server.serve_forever()
"""


@pytest.fixture
def received(hosts, tmp_path):
    """A function that returns the requests that the receiver on m1 has accepted."""
    argv, environ = hosts.playground.command_on("m1", [sys.executable, "-c", RECEIVER])
    path = tmp_path / "requests"
    with path.open("w") as out, subprocess.Popen(argv, env=environ, stdout=out) as receiver:
        try:
            eventually(path.read_text, "the receiver listens")
            yield lambda: [json.loads(line) for line in path.read_text().split("\n")[1:-1]]
        finally:
            receiver.terminate()


def test_notifications_and_heartbeats_arrive_and_no_output_reveals_a_receivers_url(hosts, received):
    notify = partial(hosts.swarmlet, "m1", "notify")
    notify("add", "--cluster-name", "prod", stdin=URL)
    notify("add", "--name=gone", f"{URL}/gone")
    notify("add", "--heartbeat", f"{URL}/beat")

    tried = notify("test", check=False)
    assert "json has accepted the test: HTTP 204\n" in tried.stdout
    assert "gone has not accepted the test: HTTP 404" in tried.stderr
    assert any(r != "heartbeat" and r["Title"] == "prod: test message" for r in received())
    eventually(lambda: "heartbeat" in received(), "a heartbeat arrives")
    assert "s3cret" not in tried.stderr + notify("ls").stdout + hosts.log("m1")
