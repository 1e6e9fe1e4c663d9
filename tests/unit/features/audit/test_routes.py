"""``GET /swarmlet/audit`` merges the streams of nodes."""

import json
from urllib.parse import quote

import pytest
from swarmlet.features.audit.node import PAGE_ENTRIES, AuditReader
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.obs.audit_log import AuditLog, AuditSeries
from swarmlet.state.commands import PutNode

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.fakes.world import a_node
from tests.unit.api.http_client import ask, ask_as
from tests.unit.obs.test_audit_log import entry


@pytest.fixture
async def logs(nursery, backend, tmp_path, monkeypatch):
    """The logs of the nodes w1 and w2. Node w3 has an older version, and the manager is off."""
    network = NodeNetwork(nursery, "m0", "w1", "w2", "w3")
    caller = network.add("m0")
    monkeypatch.setattr(backend, "nodes", lambda: caller)
    for name in ("w1", "w2", "w3"):
        await backend.propose(PutNode(node=a_node(name), expect=0))
    network.add("w3")
    logs = {name: AuditLog(tmp_path / name) for name in ("w1", "w2")}
    for name, log in logs.items():
        AuditReader(feature_context(nodes=network.add(name), audit_log=log))
    return logs


async def lines(api, query=""):
    reply = await ask(api, "GET", f"/swarmlet/audit?{query}")
    *entries, last = map(json.loads, reply.body.splitlines())
    return entries, {node["NodeID"]: node["Reason"] for node in last["Missing"]}


async def test_pages_of_several_nodes_are_merged_by_time(api, logs):
    count = 2 * PAGE_ENTRIES + 50
    for second in range(count):
        log = logs["w1" if second % 3 else "w2"]
        log.end(entry(second, object=str(second)), AuditSeries.ADMIN_CHANGES)
    entries, _ = await lines(api)
    assert [int(found["Object"]) for found in entries] == list(range(count))
    assert [found["NodeID"] for found in entries[:2]] == ["w2", "w1"]
    assert (await lines(api, "last=3"))[0] == entries[-3:]
    assert (await lines(api, "since=5&until=6"))[0] == entries[5:7]


async def test_nodes_with_incomplete_entries_are_named_with_the_reason(api, backend, logs):
    logs["w2"].directory.write_text("not a directory")
    _, missing = await lines(api)
    assert missing.keys() == {backend.local_state().node_id, "w2", "w3"}
    assert missing["w2"] == "cannot read its log: Not a directory"
    assert missing["w3"] == "runs an older version"
    assert (await lines(api, "filters=" + quote('{"node":["w1"]}')))[1] == {}


@pytest.mark.parametrize(
    "query",
    ["last=-1", "last=10001", "since=soon", 'filters={"result":["good"]}', 'filters={"x":["y"]}'],
)
async def test_a_bad_query_is_refused(api, query):
    assert (await ask(api, "GET", "/swarmlet/audit?" + quote(query, safe="="))).status == 400


async def test_a_viewer_of_all_stacks_may_not_read_the_log(api):
    viewer = Caller(role=ClientRole.VIEWER, name="eve")
    assert (await ask_as(api, viewer, "GET", "/swarmlet/audit")).status == 403
