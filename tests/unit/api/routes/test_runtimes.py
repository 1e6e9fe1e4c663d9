"""Services that name a runtime."""

import pytest
from swarmlet.state import formats

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import spec, template

RUNSC = {"swarmlet.runtime": "runsc"}


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (spec(Labels=RUNSC), "belongs on the container"),
        (spec(TaskTemplate=template(Labels={"swarmlet.runtime": ""})), "such as runsc"),
        (spec(TaskTemplate=template(Labels={"swarmlet.runtime": "/bin/sh"})), "such as runsc"),
    ],
)
async def test_a_runtime_that_would_have_no_effect_is_refused(api, body, words):
    reply = await ask(api, "POST", "/services/create", body)
    assert reply.status == 400
    assert words in reply.message


async def test_a_runtime_is_refused_while_a_manager_is_older(api, backend):
    backend.store.format = formats.V0_3
    reply = await ask(api, "POST", "/services/create", spec(TaskTemplate=template(Labels=RUNSC)))
    assert "swarmlet.runtime: a manager with an older release" in reply.message
    assert not backend.store.service_by_name("web")
