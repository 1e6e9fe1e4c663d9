"""IPv6-only machines are refused with the reason, and doctor reports IPv6-only members."""

import pytest
from swarmlet.errors import FailedPrecondition
from swarmlet.host.core import checks
from swarmlet.model.api.host_facts import HostFacts, ReachFacts
from swarmlet.model.paths import GIVE_IPV4, NEEDS_IPV4
from swarmlet.node import addresses
from swarmlet.node.join_checks import refuse_ipv6_address, refuse_ipv6_only_machine


@pytest.mark.parametrize("advertised", ["", "eth0", "2001:db8::1", "[2001:db8::1]:2377"])
async def test_only_a_machine_without_ipv4_is_refused(monkeypatch, advertised):
    versions = {4, 6}

    async def interfaces(_commands, *, version):
        return [addresses.Interface("eth0", ("any",))] if version in versions else []

    monkeypatch.setattr(addresses, "list_interfaces", interfaces)
    monkeypatch.setattr(addresses, "has_default_route", lambda: False)
    await refuse_ipv6_only_machine(advertised)
    versions.remove(4)
    with pytest.raises(FailedPrecondition, match="only IPv6 addresses"):
        await refuse_ipv6_only_machine(advertised)


def test_a_join_by_ipv6_needs_an_ipv4_address_for_networks():
    refuse_ipv6_address("[2001:db8::1]:2377", "192.0.2.1")
    with pytest.raises(FailedPrecondition, match="IPv6 address 2001:db8::1"):
        refuse_ipv6_address("[2001:db8::1]:2377", "")


def test_doctor_blames_the_ipv6_address_and_not_a_firewall():
    facts = HostFacts(reach=ReachFacts(data_address="2001:db8::1", peers=1, silent=("w1",)))
    [verdict] = checks.run_checks(checks.CheckContext(facts, 0, ""), selected=("peers",))
    assert (verdict.result, verdict.fix) == (checks.PROBLEM, GIVE_IPV4)
    assert NEEDS_IPV4 in verdict.detail
