"""``audit``: entries as a table or as JSON, and the exit status if some are missing."""

import json

from swarmlet.cli import audit

from tests.fakes.api_server import Pieces

ENTRY = {
    "Time": "2026-01-01T00:00:00Z", "Node": "m1", "Client": "", "Address": "", "User": "root",
    "Login": "ann", "Action": "service.remove", "Object": "a\nb\x1b[2J", "Result": "failed",
    "Error": "not-found", "Fields": [],
}  # fmt: skip


def serve(api, *lines):
    api.on("GET /swarmlet/audit", Pieces([json.dumps(line).encode() + b"\n" for line in lines]))


def test_a_long_table_has_one_title_and_one_plain_line_for_each_entry(api, cli, monkeypatch):
    monkeypatch.setattr(audit, "_TABLE_ROWS", 2)
    serve(api, *[ENTRY] * 5, {"Missing": []})
    result = cli("audit")
    title, *rows = result.out.splitlines()
    assert (result.status, title.split()[0], len(rows)) == (0, "TIME", 5)
    assert all("ann as root" in row and "failed (not-found)" in row for row in rows)
    assert "\x1b" not in result.out


def test_a_missing_node_is_named_after_the_entries_and_fails_the_command(api, cli):
    serve(api, ENTRY, {"Missing": [{"Node": "w1", "NodeID": "n1", "Reason": "does not answer"}]})
    result = cli("audit", "--format", "json", "-f", "client=ann", "--tail", "5")
    assert (result.status, json.loads(result.out)) == (1, ENTRY)
    assert "w1: does not answer" in result.err
    assert api.sent("GET /swarmlet/audit")[0].filters == {"client": ["ann"]}


def test_an_answer_without_its_last_line_fails_the_command(api, cli):
    serve(api, ENTRY)
    assert cli("audit").status == 1
