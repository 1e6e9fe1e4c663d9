"""``audit``: entries as a table or as JSON, and the exit status if some are missing."""

import json
from urllib.parse import quote

from swarmlet.api import auditor
from swarmlet.cli import audit
from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.outages import silence
from tests.sim.cluster.edges import returning
from tests.sim.cluster.laptop.blocking import wait


def test_a_long_table_has_one_title_and_one_plain_line_for_each_entry(cluster, monkeypatch):
    monkeypatch.setattr(audit, "_TABLE_ROWS", 2)
    # The kernel tells who is at the other end of a real socket.
    monkeypatch.setattr(auditor, "identify_local_user", returning(("root", "ann", 0)))
    name = quote("a\nb\x1b[2J")
    for _ in range(5):
        wait(cluster.machines["n1"].call, "DELETE", f"/services/{name}")
    result = cluster.ok("audit", "-f", "result=failed")
    title, *rows = result.out.splitlines()
    assert (title.split()[0], len(rows)) == ("TIME", 5)
    assert all("ann as root" in row and "failed (not-found)" in row for row in rows)
    assert "\x1b" not in result.out


def test_a_missing_node_is_named_after_the_entries_and_fails_the_command(make_cluster):
    cluster = make_cluster(workers=1)
    for name, secret in (("ann", "a"), ("ann", "b"), ("bob", "c")):
        caller = Caller(role=ClientRole.ADMIN, name=name)
        cluster.ok("secret", "create", secret, "-", stdin="x", caller=caller)
    silence(cluster, "n2")
    result = cluster.run("audit", "--format", "json", "-f", "client=ann", "--tail", "1")
    entry = json.loads(result.out)
    assert (entry["Client"], entry["Action"], entry["Object"]) == ("ann", "secret.create", "b")
    assert result.status == 1
    assert "n2: does not answer" in result.err
