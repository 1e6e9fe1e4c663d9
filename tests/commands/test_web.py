"""``swarmlet web`` turns the page on, and prints a link to a manager that serves it."""

import pytest


def setting(cluster):
    return cluster.get("/swarm")["Spec"]["Labels"]["swarmlet.web-addr"]


@pytest.mark.parametrize(
    ("options", "host", "tunnel_end"),
    [
        ("--web-addr=:9378", "192.0.2.11", "192.0.2.11"),
        ("--web-addr=0.0.0.0 --api-names=*.example.com,a.example", "a.example", "192.0.2.11"),
        ("--web-addr=127.0.0.1 --api-names=a.example", "localhost", "localhost"),
        ("--web-addr=[fd00::1]:9378", "[fd00::1]", "[fd00::1]"),
    ],
)
def test_the_link_has_the_address_at_which_the_page_listens(cluster, options, host, tunnel_end):
    cluster.ok("update", *options.split())
    result = cluster.ok("web")
    [link] = cluster.get("/swarmlet/web-sessions")
    assert result.out.startswith(f"https://{host}:9378/#{link['ID']}.")
    assert f"ssh -N -L 9378:{tunnel_end}:9378 " in result.err
    assert len(cluster.sent("POST /swarmlet/daemon-ports")) == 1


def test_a_manager_whose_port_is_taken_is_named_and_left_out(make_cluster):
    cluster = make_cluster(managers=2)
    cluster.machines["n1"].host.taken_ports.add(9378)
    result = cluster.ok("web")
    assert setting(cluster) == ":9378"
    [line] = result.out.splitlines()
    assert line.startswith("https://192.0.2.12:9378/#")
    assert "already in use" in result.err.partition("web on n1: ")[2]


@pytest.mark.parametrize("words", [("web",), ("update", "--web")])
def test_turning_the_web_page_on_again_reuses_its_last_address(cluster, words):
    cluster.ok("update", "--web-addr", "127.0.0.1")
    cluster.ok("web", "off")
    assert setting(cluster) == "off"
    cluster.ok(*words)
    assert setting(cluster) == "127.0.0.1"


def test_no_link_is_printed_if_no_manager_serves_the_page(cli, cluster):
    cluster.machines["n1"].host.taken_ports.add(9378)
    result = cli("web")
    assert result[:2] == (1, "")
    assert "--web-addr" in result.err.partition("error:")[2]
