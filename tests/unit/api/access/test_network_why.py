"""``network why`` names the rule that decides, and no service that the caller does not see."""

import pytest

from tests.fakes.deployers import upgrade_nodes
from tests.unit.api.access.stacks import VIEWER, service_body
from tests.unit.api.http_client import ask, ask_as

WHY = "/swarmlet/network/why"


async def create(api, rules):
    body = service_body("shop", "db")
    body["Labels"] |= {"swarmlet.policy.from": rules}
    body["TaskTemplate"]["Networks"] = [{"Target": "shop_net"}]
    return await ask(api, "POST", "/services/create", body)


@pytest.fixture
async def database(api, backend, ids):
    await backend.propose(*upgrade_nodes(backend.store))
    reply = await create(api, "web:5432,bank_web,typo")
    assert "shop_typo is not found" in reply.json["Warnings"][-1]


async def test_the_api_refuses_a_policy_while_a_node_is_older(api, ids):
    assert "cannot enforce a policy" in (await create(api, "none")).message


@pytest.mark.parametrize(
    ("query", "summary", "reason"),
    [
        ("from=shop_web&port=5432", "may reach shop_db at port 5432", "by the rule shop_web:5432"),
        ("from=shop_web&port=80", "may not reach shop_db at port 80", "allows only shop_web:5432"),
        ("from=shop_web", "may reach shop_db at some ports", "by the rule shop_web:5432"),
        ("from=192.0.2.77", "may not reach shop_db", "has no rule for 192.0.2.77"),
        ("from=nodes", "may reach shop_db", "programs of the nodes may always connect"),
    ],
)
async def test_the_answer_names_the_rule_and_no_third_service(
    api, database, query, summary, reason
):
    reply = await ask_as(api, VIEWER, "GET", f"{WHY}?to=shop_db&{query}")
    assert reply.json["Summary"].endswith(summary)
    assert any(line.endswith(reason) for line in reply.json["Reasons"])
    assert b"bank" not in reply.body


async def test_another_stacks_service_gets_404_like_a_missing_one(api, database):
    replies = [
        await ask_as(api, VIEWER, "GET", f"{WHY}?to=shop_db&from={name}")
        for name in ("bank_web", "bank_none")
    ]
    assert [reply.status for reply in replies] == [404, 404]


async def test_a_rule_does_not_connect_services_without_a_common_network(api, database):
    reply = await ask(api, "GET", f"{WHY}?to=shop_db&from=bank_web")
    assert not reply.json["Allowed"]
    assert "share no network" in reply.json["Reasons"][-1]


@pytest.mark.parametrize(
    "query", ["to=shop_db", "from=nodes&to=metadata", "from=nodes&to=shop_db&port=1-9"]
)
async def test_a_malformed_network_why_query_is_refused(api, database, query):
    assert (await ask(api, "GET", f"{WHY}?{query}")).status == 400


async def test_a_sidecar_gets_the_answer_of_its_main_service(api, backend, database, monkeypatch):
    monkeypatch.setattr(backend, "_replace_tasks", lambda _: None)  # it cannot place a sidecar
    body = service_body("shop", "logs")
    body["Labels"] |= {"swarmlet.sidecar.of": "db"}
    assert (await ask(api, "POST", "/services/create", body)).status == 201
    reply = await ask(api, "GET", f"{WHY}?from=shop_web&to=shop_logs&port=5432")
    assert reply.json["Summary"] == "shop_web may reach shop_db at port 5432"


async def test_a_viewer_does_not_learn_whom_another_stacks_published_port_admits(api, ids):
    body = service_body("bank", "door")
    body["EndpointSpec"] = {"Ports": [{"PublishedPort": 7070, "TargetPort": 80}]}
    assert (await ask(api, "POST", "/services/create", body)).status == 201
    reply = await ask_as(api, VIEWER, "GET", f"{WHY}?from=198.51.100.9&to=nodes&port=7070")
    assert reply.status == 403
    assert b"bank" not in reply.body
