"""The chaos test's register clients detect a store that is not linearizable."""

import json
import socketserver
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from swarmlet.client.api import STALE_HEADER, Client

from tests.e2e.chaos.registers import KEYS, Registers, violations
from tests.e2e.cluster import eventually
from tests.sim.linearizable import Op

KEY = KEYS[0]


class Store(socketserver.UnixStreamServer):
    """A fake manager API that serves one request at a time. Tests give it defects."""

    def __init__(self, path):
        super().__init__(str(path), Handler)
        self.client = Client(path)
        self.objects = {}
        self.headers = {}
        self.checks_versions = True
        #: An error to return after a change was applied.
        self.error_after_writes = {}

    def answer(self, path, spec):
        path, _, version = path.partition("/update?version=")
        if spec is None:
            return (200, self.objects[path]) if path in self.objects else (404, {})
        path = path.replace("create", spec["Name"])
        present = self.objects[path]["Version"]["Index"] if version else 0
        if version and self.checks_versions and int(version) != present:
            return 500, {"code": "conflict"}
        self.objects[path] = {"Spec": spec, "Version": {"Index": present + 1}}
        return (503, self.error_after_writes) if self.error_after_writes else (200, {})


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body = self.server.answer(self.path, json.loads(sent) if sent else None)
        self.send_response(status)
        for name, value in self.server.headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        """Suppress the access log."""


@pytest.fixture
def store(tmp_path):
    with Store(tmp_path / "s") as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def clients(store):
    made = Registers([store.client, store.client], seed=1)
    made.create()
    return made


def change(clients, store):
    clients.write(store.client, KEY, clients.read(store.client, KEY))


def test_concurrent_clients_of_a_correct_store_pass(clients):
    with clients:
        eventually(lambda: sum(op.kind == "add" for op in clients.history) >= 3, "clients write")
    assert violations(clients.history) == []


@pytest.mark.parametrize(("headers", "count"), [({}, 1), ({STALE_HEADER: "no quorum"}, 0)])
def test_a_stale_read_is_a_violation_unless_it_is_marked_stale(clients, store, headers, count):
    old = dict(store.objects)
    change(clients, store)
    store.objects, store.headers = old, headers
    clients.read(store.client, KEY)
    assert len(violations(clients.history)) == count


def test_the_linearizability_check_fails_if_a_stored_key_disappears(clients, store):
    store.objects.clear()
    clients.read(store.client, KEY)
    assert violations(clients.history)


@pytest.mark.parametrize(("checks_versions", "count"), [(True, 0), (False, 1)])
def test_two_accepted_writes_on_one_version_are_a_violation(clients, store, checks_versions, count):
    store.checks_versions = checks_versions
    register = clients.read(store.client, KEY)
    clients.write(store.client, KEY, register)
    clients.write(store.client, KEY, register)
    assert len(violations(clients.history)) == count


@pytest.mark.parametrize(
    ("code", "message", "count"),
    [
        ("outcome-unknown", "", 0),
        ("no-quorum", "no leader; the change may have been made", 0),
        ("no-quorum", "no leader", 1),
        ("conflict", "", 1),
    ],
)
def test_reading_a_refused_write_is_a_violation(clients, store, code, message, count):
    clients.are_upgraded = True
    store.error_after_writes = {"code": code, "message": message}
    change(clients, store)
    clients.read(store.client, KEY)
    assert len(violations(clients.history)) == count


def test_a_linearizability_report_ends_at_the_first_wrong_read():
    unanswered = [Op(KEY, "write", 100 + number, 1.5) for number in range(200)]
    wrong = Op(KEY, "read", 0, 4, 5, result=0)
    history = [
        Op(KEY, "write", 0, 0, 1),
        *unanswered,
        Op(KEY, "add", 7, 2, 3, result=7),
        wrong,
        Op(KEY, "read", 0, 6, 7, result=7),
    ]
    [account] = violations(history)
    assert account.endswith(str(wrong))
    assert violations([op for op in history if op is not wrong]) == []
