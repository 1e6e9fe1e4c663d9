"""What holds for the routes of several features."""

import re

import pytest
from swarmlet.api.backend import LocalState
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.specs import Role

from tests.unit.api.http_client import ask

OF_MANAGERS = {"certificates", "grants", "jobs", "rebalance", "receivers", "volume-protection"}
OF_MANAGERS |= {"risks", "services-at-risk"}


@pytest.mark.parametrize("resource", sorted(OF_MANAGERS))
async def test_a_worker_refuses_the_routes_of_managers(api, backend, resource):
    backend.become(LocalState(state="active", node_id="w1", role=Role.WORKER))
    routes = [route for route in FEATURE_ROUTES if route.resource == resource]
    assert routes
    for route in routes:
        path = re.sub(r"\{\w+\}", "x", "/" + "/".join(route.pattern))
        body = {"URL": "https://example.com/"} if path.endswith("/create") else {}
        assert "not a swarm manager" in (await ask(api, route.method, path, body)).message, path
