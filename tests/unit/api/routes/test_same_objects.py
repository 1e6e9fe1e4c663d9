"""A service looks the same whichever client made it, and lists find it as Swarm's do."""

from urllib.parse import quote

import pytest
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_port_conflicts import create, update
from tests.unit.api.routes.test_swarm import get


def spec(container: Json, template: Json, **fields: Json) -> Json:
    template = {"ContainerSpec": {"Image": "git:1", **container}, **template}
    return {"Name": "git", "TaskTemplate": template, **fields}


@pytest.mark.parametrize(
    ("labels", "empty_parts", "resources"),
    [
        ({STACK_LABEL: "s"}, {"Privileges": {}}, {}),
        ({}, {"DNSConfig": {}}, {"Limits": {}, "Reservations": {}}),
    ],
    ids=["stack deploy", "service create"],
)
async def test_a_service_spec_is_shown_the_same_with_or_without_the_docker_clis_empty_objects(
    api, labels, empty_parts, resources
):
    stock = spec({"Labels": labels, **empty_parts}, {"Resources": resources}, EndpointSpec={})
    shown = []
    for body in (spec({"Labels": labels}, {}), stock):
        await create(api, body)
        (listed,) = await get(api, "/services")
        shown.append((listed["Spec"], (await get(api, "/services/git?insertDefaults=1"))["Spec"]))
        await ask(api, "DELETE", "/services/git")
    assert shown[0] == shown[1]
    assert shown[0][0]["EndpointSpec"] == {"Mode": "vip"}


async def test_sending_back_an_inspected_spec_with_its_empty_objects_does_not_rerun_a_job(api):
    labels = {"swarmlet.job.rerun": "on-change"}
    await create(api, spec({}, {}, Labels=labels, Mode={"ReplicatedJob": {}}))
    before = await get(api, "/services/git")
    await update(api, before["Spec"])
    assert (await get(api, "/services/git"))["JobStatus"] == before["JobStatus"]


def by_label(term: str) -> str:
    return "?filters=" + quote(f'{{"label":["{term}"]}}')


@pytest.mark.parametrize(
    ("term", "found"), [("a=", 1), ("a", 1), ("a=b", 1), ("a=c", 0), ("b=", 0)]
)
async def test_a_label_filter_without_a_value_finds_any_value(api, term, found):
    await create(api, spec({}, {}, Labels={"a": "b"}))
    for kind in ("secrets", "configs"):
        await ask(
            api, "POST", f"/{kind}/create", {"Name": "f", "Labels": {"a": "b"}, "Data": "eA=="}
        )
    for kind in ("services", "secrets", "configs"):
        assert len(await get(api, f"/{kind}{by_label(term)}")) == found
