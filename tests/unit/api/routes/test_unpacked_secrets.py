"""A secret that is unpacked is refused while a manager would take it for a plain file."""

from swarmlet.model.secret_files import UNPACK
from swarmlet.state.formats import V0_4

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import spec, template


async def test_a_secret_that_is_unpacked_is_refused_while_a_manager_is_older(api, backend):
    backend.store.format = V0_4
    secret = {"SecretID": "a", "SecretName": "a", "File": {"Name": "/a", "Mode": UNPACK}}
    body = spec(TaskTemplate=template(Secrets=[secret]))
    reply = await ask(api, "POST", "/services/create", body)
    assert "a secret or config that is unpacked: a manager with an older release" in reply.message
