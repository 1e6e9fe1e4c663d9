import pytest
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, spec

URL = "https://me:s3cret@hooks.slack.com/services/s3cret"
ADD, STATUS = "/swarmlet/receivers/create", "/swarmlet/notifications"


async def test_no_answer_contains_the_url(api, backend):
    answers = [
        await ask(api, "POST", ADD, {"URL": URL, "ClusterName": "prod"}),
        await ask(api, "POST", ADD, {"URL": URL}),
        await ask(api, "POST", ADD, {"URL": f"{URL}2"}),
        await ask(api, "GET", STATUS),
    ]
    assert [answer.status for answer in answers] == [201, 409, 201, 200]
    assert not any(b"s3cret" in answer.body for answer in answers)
    assert "s3cret" not in repr(backend.store.receivers["slack"])
    receivers = [(r["Name"], r["ClusterName"]) for r in answers[-1].json["Receivers"]]
    assert receivers == [("slack", "prod"), ("slack-2", "prod")]
    assert (await ask(api, "DELETE", "/swarmlet/receivers/slack")).status == 200
    assert (await ask(api, "DELETE", "/swarmlet/receivers/slack")).status == 404


@pytest.mark.parametrize(
    "body", [{"URL": "s3cret"}, {"Name": URL}, {"Form": URL}, {"ClusterName": "a\nb"}]
)
async def test_a_bad_receiver_is_refused(api, backend, body):
    answer = await ask(api, "POST", ADD, {"URL": URL} | body)
    assert (answer.status, b"s3cret" in answer.body, len(backend.store.receivers)) == (
        400,
        False,
        0,
    )


async def test_a_receiver_uses_a_cluster_name_that_is_set_later_and_an_empty_name_keeps_it(api):
    assert (await ask(api, "POST", ADD, {"URL": URL})).json["ClusterName"].startswith("swarmlet ")
    for name in ("prod", ""):  # docker-py sends no name
        swarm = (await ask(api, "GET", "/swarm")).json
        path = f"/swarm/update?version={swarm['Version']['Index']}"
        assert (await ask(api, "POST", path, swarm["Spec"] | {"Name": name})).status == 200
        assert (await ask(api, "GET", STATUS)).json["Receivers"][0]["ClusterName"] == "prod"


async def test_receivers_need_the_new_format(api, backend):
    backend.store.format = formats.V0_2
    assert "all managers" in (await ask(api, "POST", ADD, {"URL": URL})).json["message"]


async def test_a_silence_outlasts_its_service_and_can_be_ended(api):
    await create(api, spec())
    name = (await ask(api, "GET", "/services")).json[0]["Spec"]["Name"]
    body = {"Scope": "service", "Name": name, "Duration": 3600 * SECOND}
    assert (await ask(api, "POST", "/swarmlet/silences/create", body)).status == 201
    await ask(api, "DELETE", f"/services/{name}")
    assert [silence["Name"] for silence in (await ask(api, "GET", STATUS)).json["Silences"]] == [
        name
    ]
    assert (await ask(api, "POST", "/swarmlet/silences/end", body)).status == 200
    assert (await ask(api, "GET", STATUS)).json["Silences"] == []


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"Duration": 0}, 400),
        ({"Duration": 31 * 86_400 * SECOND}, 400),
        ({"Scope": "stack"}, 400),
        *(({"Scope": scope, "Name": "typo"}, 404) for scope in ("node", "stack", "service")),
    ],
)
async def test_a_silence_needs_an_end_and_an_existing_object(api, backend, body, status):
    answer = await ask(api, "POST", "/swarmlet/silences/create", {"Duration": SECOND} | body)
    assert (answer.status, len(backend.store.silences)) == (status, 0)
