"""Commands for services with a manager that reports no health, and mistakes in their options."""

from collections.abc import Callable

import pytest
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi


def _created(api: FakeApi, tasks: Callable[[Json], list[Json]] | None = None, **how: Json) -> Json:
    """Serve a service that can be created and updated; by default, its tasks run at once."""
    web = swarm.service("web", **how)
    api.on("POST /services/create", (201, {"ID": web["ID"]}))
    api.on(f"GET /services/{web['ID']}", web)
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    count = how.get("replicas", 1)
    api.on("GET /tasks", (tasks or (lambda s: [swarm.task(s, i + 1) for i in range(count)]))(web))
    return web


def test_create_polls_tasks_if_an_old_manager_reports_no_service_health(api, cli):
    web = _created(api)
    cli("service", "create", "nginx")
    assert api.sent("GET /tasks")[0].filters == {"service": [web["ID"]], "_up-to-date": ["true"]}


def test_why_names_the_constraints_that_no_node_meets(api, cli):
    web = _created(api)
    placement = web["Spec"]["TaskTemplate"].setdefault("Placement", {})
    placement["Constraints"] = ["node.role==worker"]
    words = "no suitable node (scheduling constraints not satisfied on 1 node)"
    api.on("GET /tasks", [swarm.task(web, 1, "pending", host="", err=words)])
    assert "Its constraints: node.role==worker.\n" in cli("service", "why", "web").out


@pytest.mark.parametrize(("field", "reason"), [("ro=ture", "true or false"), ('"ro', "quotes")])
def test_a_mistyped_field_of_a_mount_is_refused(cli, field, reason):
    assert reason in cli("service", "create", "--mount", f"dst=/data,{field}", "nginx").err
