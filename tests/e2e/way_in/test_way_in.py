"""The stack files of ``examples/way-in``, with real hcloud, knsupdate and Knot, and a mock cloud.

All three ways run side by side, so that one round of reboots and one power cut serve all tests.
"""

from contextlib import ExitStack

import pytest
from swarmlet.playground import empty_hosts, machine
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import eventually
from tests.e2e.laptop import Laptop
from tests.e2e.way_in.provider import TOKEN
from tests.e2e.way_in.site import BALANCER, DNS, FLOATING, HOSTS, Site, missing_programs

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def site(make_shared_playground, tmp_path_factory):
    if missing := missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    try:
        machine.check_requirements(empty_hosts.PROGRAMS)
    except machine.CannotRunHere as exc:
        pytest.skip(exc.message)
    playground = make_shared_playground(managers=3, workers=0, options=PlaygroundOptions(ssh=True))
    folder = tmp_path_factory.mktemp("way-in")
    with ExitStack() as stack:
        site = Site(Laptop(playground, folder), folder, stack)
        site.set_up("--suspect-after=10s", "--down-after=20s", "--http-notice=12s")
        yield site


@pytest.fixture(scope="module")
def during_reboots(site):
    with site.visited(patience=10) as visitors:
        site.laptop.run("node", "reboot", "--all", "--yes")
    assert sorted(site.reboots.hosts) == list(HOSTS)
    return visitors


@pytest.mark.parametrize("way", [BALANCER, DNS])
def test_no_request_fails_while_all_nodes_reboot(during_reboots, way):
    assert [visitor.failures for visitor in during_reboots[way]] == [[], []]


def test_reboots_break_only_connections_that_are_open_when_the_address_moves(site, during_reboots):
    for visitor in during_reboots[FLOATING]:
        for request in visitor.failures:
            assert any(
                request.connected <= ended and began <= request.ended
                for began, ended in site.provider.moves
            ), (request, site.provider.moves)


def test_a_revoked_token_is_reported_and_the_address_is_taken_back_afterwards(site):
    provider = site.provider
    holder = provider.holder
    provider.token = "another"
    try:
        assert "wrong token" in site.deploy(BALANCER, fails=True)
        eventually(
            lambda: f"{FLOATING}_holder" in site.laptop.shell("a", "swarmlet status; :"),
            "status names the service",
            within=180,  # the loop, two failed checks and the delay of a problem take up to 55 s
        )
        provider.assign(2 if holder == "a" else 1)
    finally:
        provider.token = TOKEN
    eventually(lambda: provider.holder == holder, "the address is back")


def test_the_proxy_protocol_is_turned_on_by_deploying_the_load_balancers_job_again(site):
    site.laptop.environ["PROXY_PROTOCOL"] = "true"
    with site.visited(patience=2):  # ends only when all visitors are served again
        site.deploy(BALANCER)
        site.laptop.run("update", "--http-proxy-protocol", site.provider.balancer_address)


def test_after_a_power_cut_the_floating_address_and_dns_both_lead_visitors_to_live_nodes(site):
    lost = site.provider.holder
    with site.visited(patience=2):  # ends only when all visitors are served again
        site.laptop.playground.kill(lost)
    assert site.provider.holder != lost
    assert site.laptop.playground.host(lost).address not in site.published()


def test_the_last_dns_records_stay_when_no_node_is_healthy(site):
    running = [host.name for host in site.laptop.playground.status() if host.state != "off"]
    for host in running:
        site.laptop.shell(host, "iptables -I INPUT -p tcp --dport 80 -j REJECT")
    log = f"docker logs $(docker ps -qf name={DNS}) | tail -n 1"
    eventually(
        lambda: "no address is healthy" in site.laptop.shell(running[0], log), "a task notices"
    )
    assert site.published()
