"""A real leader sends messages and heartbeats to a receiver on its host's loopback."""

import json
import subprocess
import sys

import pytest

from tests.e2e.cluster import IMAGE, eventually

HOSTS = (2, 0)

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


def test_a_failing_service_is_reported_with_its_reason_and_no_url_is_shown(hosts, received):
    def notify(*words, **more):
        return hosts.swarmlet("m2", "notify", *words, **more)

    def problems():
        messages = (request for request in received() if request != "heartbeat")
        return [p for m in messages for p in m["Problems"] if p["Kind"] != "disk-full"]

    assert "nobody is told" in hosts.swarmlet("m2", "status", check=False).stderr
    notify("add", "--cluster-name", "prod", stdin=URL)
    hosts.swarmlet("m1", "service", "create", "-d", "--name=web", IMAGE, "sh", "-c", "exit 3")
    notify("add", "--name=gone", f"{URL}/gone")
    notify("add", "--heartbeat", f"{URL}/beat")

    hosts.swarmlet("m1", "status", "--accept=no-backup")
    assert "risk: " not in hosts.swarmlet("m2", "status", check=False).stderr

    tried = notify("test", "json", "gone", check=False)
    assert tried.stdout == "json has accepted the test: HTTP 204\n"
    assert "gone has not accepted the test: HTTP 404" in tried.stderr
    assert any(r != "heartbeat" and r["Title"] == "prod: test message" for r in received())
    listed = notify("ls").stdout
    assert "failing for" in listed
    doctor = hosts.swarmlet("m2", "doctor", "--only=notifications").stdout
    assert "gone: failing for" in doctor

    [problem] = eventually(problems, "the service is reported", within=150, seen=received)
    assert (problem["ID"], problem["Status"]) == ("service-unhealthy/web", "problem")
    assert "non-zero exit (3)" in problem["Reason"]
    assert "heartbeat" in received()
    assert problem["ID"] in [p["ID"] for p in hosts.get("m2", "/swarmlet/problems")]

    audit = hosts.swarmlet("m1", "audit", "--format=json").stdout
    assert "receiver.create" in audit
    shown = (tried.stderr, listed, doctor, audit, hosts.log("m1"), hosts.log("m2"))
    assert not [text for text in shown if "s3cret" in text]
