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
    result = cli("service", "create", "nginx")
    assert (result.status, result.err.splitlines()[-1]) == (0, "service web: 1/1 converged")
    assert api.sent("GET /tasks")[0].filters == {"service": [web["ID"]], "_up-to-date": ["true"]}


def test_a_wait_fails_with_the_error_of_a_task_that_an_old_manager_lists(api, cli):
    _created(api, lambda web: [swarm.task(web, 1, "failed", err="exit 3", desired="shutdown")])
    result = cli("service", "create", "--timeout=2s", "nginx")
    assert result.status == 9
    assert "why:  web.1 on wrk-1: exit 3" in result.err


def test_an_outdated_task_counts_as_running_while_an_old_manager_has_paused_its_update(api, cli):
    web = _created(api)
    web["UpdateStatus"] = {"State": "paused", "Message": "task x failed"}
    api.on("GET /tasks", lambda r: [] if "_up-to-date" in r.filters else [swarm.task(web, 1)])
    said = cli("service", "why", "web").out
    assert "web: 1 of 1 tasks run.\nThe update was paused: task x failed" in said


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
