"""A service that mounts the engine's socket sees the other services of its file."""

import re

import pytest

from tests.unit.stack.compose.rewritten import rewritten

SOCKET = "volumes: ['/var/run/docker.sock:/tmp/docker.sock:ro']"
ON_MANAGER = "deploy: {placement: {constraints: [node.role==manager]}}"


def project(tmp_path, proxy=SOCKET, web=""):
    text = f"services:\n  proxy: {{image: a, {proxy}}}\n  web: {{image: a, {web}}}"
    return rewritten(tmp_path, text)


def is_gathered(result, name):
    mounts = result.spec(name)["TaskTemplate"]["ContainerSpec"].get("Mounts", ())
    return any(m.get("Source") == "shop_socket-peers" and m["ReadOnly"] for m in mounts)


def test_all_services_are_tied_to_the_node_and_constraints_of_the_one_with_the_socket(tmp_path):
    result = project(tmp_path, f"{SOCKET}, {ON_MANAGER}")
    assert is_gathered(result, "proxy")
    assert is_gathered(result, "web")
    assert result.spec("web")["TaskTemplate"]["Placement"] == {
        "Constraints": ["node.role==manager"]
    }
    assert any("stay together" in line for line in result.decisions)
    assert not result.warnings


@pytest.mark.parametrize(
    ("proxy", "web"),
    [
        ("", ""),
        (f"{SOCKET}, deploy: {{mode: global}}", ""),
        (SOCKET, "deploy: {mode: global}"),
        (SOCKET, "deploy: {x-swarmlet: {volumes: {policy: none}}}"),
    ],
)
def test_a_service_is_not_tied_to_a_node_without_a_socket_watcher_or_if_it_opts_out(
    tmp_path, proxy, web
):
    assert not is_gathered(project(tmp_path, proxy, web), "web")


def test_a_service_with_its_own_constraints_is_not_tied_to_the_proxy_and_gets_a_warning(tmp_path):
    result = project(tmp_path, web=ON_MANAGER)
    assert not is_gathered(result, "web")
    assert any("proxy will not see web" in warning for warning in result.warnings)


def test_the_project_label_has_a_value_that_no_real_compose_project_can_have(tmp_path):
    labels = project(tmp_path).spec("web")["TaskTemplate"]["ContainerSpec"]["Labels"]
    ours = {name: text for name, text in labels.items() if name.startswith("com.docker.compose.")}
    assert ours.pop("com.docker.compose.service") == "web"
    assert not re.fullmatch(r"[a-z0-9_-]+", ours.pop("com.docker.compose.project"))
    assert not ours


def test_labels_for_the_traefik_of_another_stack_get_a_warning(tmp_path):
    labels = "labels: [traefik.http.routers.web.rule=x]"
    [warning] = project(tmp_path, "", labels).warnings
    assert "only the containers of its own node" in warning
    assert not project(tmp_path, web=labels).warnings
