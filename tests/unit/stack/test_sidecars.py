"""``network_mode: service:NAME`` in stack files: its labels, its errors, the order of stages."""

import pytest
from swarmlet.model.dependencies import deployment_stages
from swarmlet.model.sidecars import OF, START
from swarmlet.stack.problems import StackError

from tests.unit.stack.stacks import stack_of

VPN = "services:\n  vpn: {image: x}\n  app:\n    image: x\n    network_mode: service:vpn\n"


def stages(text):
    stack = stack_of(text)
    found = deployment_stages([spec["Name"] for spec in stack.services], stack.after)
    return [sorted(name.removeprefix("shop_") for name in stage) for stage in found]


def test_sidecar_gets_the_label_and_no_network():
    stack = stack_of(VPN + "    depends_on: [vpn]\n")
    _, app = stack.services
    assert (app["Labels"][OF.name], app["Mode"]) == ("shop_vpn", {"Replicated": {}})
    assert "Networks" not in app["TaskTemplate"]
    assert START.name not in app["Labels"]
    assert not stack.warnings


@pytest.mark.parametrize("empty", ["[]", "{}"])
def test_empty_networks_of_a_sidecar_are_accepted(empty):
    assert "Networks" not in stack_of(VPN + f"    networks: {empty}\n").services[1]["TaskTemplate"]


def test_network_mode_none_is_the_network_none_of_each_engine():
    stack = stack_of(VPN.replace("{image: x}", "{image: x, network_mode: none}"))
    assert stack.services[0]["TaskTemplate"]["Networks"] == [{"Target": "none"}]
    assert not stack.networks
    assert not stack.warnings


def test_a_sidecar_declared_in_x_swarmlet_also_gets_no_network():
    text = VPN.replace("network_mode: service:vpn", "deploy: {x-swarmlet: {sidecar: {of: vpn}}}")
    assert "Networks" not in stack_of(text).services[1]["TaskTemplate"]


@pytest.mark.parametrize("word", ["started", "healthy"])
def test_the_depends_on_condition_becomes_the_sidecars_start_label(word):
    stack = stack_of(VPN + f"    depends_on: {{vpn: {{condition: service_{word}}}}}\n")
    assert stack.services[1]["Labels"][START.name] == word


@pytest.mark.parametrize(
    ("more", "line", "reason"),
    [
        ("    networks: [default]\n", 6, "shares the networks"),
        ("    ports: ['80:80']\n", 6, "shares the ports"),
        ("    hostname: h\n", 6, "shares the host name"),
        ("    dns: 10.0.0.9\n", 6, "shares the name servers"),
        ("    dns_search: a.test\n", 6, "shares the search domains"),
        ("    extra_hosts: ['a:10.0.0.1']\n", 6, "shares the extra hosts"),
        ("    deploy: {labels: {swarmlet.placement.priority: '1'}}\n", 6, "follows the placement"),
        ("    deploy: {labels: {swarmlet.policy.to: none}}\n", 6, "shares the policy"),
        ("    deploy: {mode: replicated-job}\n", 5, "a job cannot be a sidecar"),
        ("  c: {image: x, network_mode: 'service:app'}\n", 6, "name vpn instead"),
        ("  c: {image: x, network_mode: 'container:vpn'}\n", 6, "would not go through vpn"),
        ("  c: {image: x, network_mode: none, ports: ['80:80']}\n", 6, "leaves no network"),
        ("  c: {image: x, network_mode: none, networks: [default]}\n", 6, "leaves no network"),
        ("  c: {image: x, labels: {swarmlet.policy.to: none}}\n", 6, "set it on the service"),
        ("  c: {image: x, network_mode: 'service:c'}\n", 6, "its own sidecar"),
        ("  c: {image: x, network_mode: 'service:vpm'}\n", 6, "did you mean vpn?"),
        (
            (
                "  c: {image: x, network_mode: 'service:d'}\n"
                "  d: {image: x, network_mode: 'service:c'}\n"
            ),
            6,
            "c and d name each other",
        ),
    ],
)
def test_an_invalid_sidecar_setting_is_explained_at_its_line(more, line, reason):
    with pytest.raises(StackError) as caught:
        stack_of(VPN + more)
    assert line in {p.mark.line + 1 for p in caught.value.problems if reason in p.message}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (VPN + "    deploy: {replicas: 3}\n", "one task beside each task of vpn"),
        (VPN.replace("service:vpn", "host"), "only service:NAME"),
    ],
)
def test_settings_without_effect_get_a_warning(text, reason):
    (warning,) = stack_of(text).warnings
    assert reason in warning.message


def test_a_service_and_its_sidecar_deploy_in_one_stage_after_all_their_dependencies():
    more = "    depends_on: [vpn, db]\n  db: {image: x}\n  proxy: {image: x, depends_on: [app]}\n"
    assert stages(VPN + more) == [["db"], ["app", "vpn"], ["proxy"]]


def test_sidecar_that_waits_for_a_client_of_its_group_is_deployed_last():
    more = "    depends_on: [db]\n  db: {image: x, depends_on: [vpn]}\n"
    assert stages(VPN + more) == [["vpn"], ["db"], ["app"]]
