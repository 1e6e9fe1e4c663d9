"""What programs of hosts lose when a service publishes their ports."""

from swarmlet.model.listeners import HostListeners, Listener, find_conflicts
from swarmlet.model.publish_addresses import parse_addresses

SSH = Listener("tcp", 22, "sshd")


def hosts(*listeners: Listener, count: int = 1) -> list[HostListeners]:
    return [HostListeners(f"m{n}", f"192.0.2.{n}", listeners) for n in range(1, count + 1)]


def test_programs_are_named_with_their_nodes():
    """Once, however many nodes have them; other protocols and ports are nobody's loss."""
    there = hosts(SSH, Listener("udp", 53, "dnsmasq"), count=5)
    (found,) = find_conflicts({("tcp", 22), ("tcp", 53), ("udp", 54)}, there)
    assert found.is_ssh
    assert str(found).startswith("port 22/tcp is in use by sshd on nodes m1, m2, m3 and 2 more:")
    assert find_conflicts({("udp", 53)}, there)[0].is_ssh is False


def test_ssh_is_known_by_its_port_or_its_program():
    """Unless only the host itself can come in by it."""
    for listener, is_ssh in (
        (Listener("tcp", 22, "systemd"), True),
        (Listener("tcp", 2222, "sshd"), True),
        (Listener("tcp", 22, "sshd", "192.0.2.1"), True),
        (Listener("tcp", 22, "sshd", "127.0.0.1"), False),
        (Listener("tcp", 80, "nginx"), False),
    ):
        (found,) = find_conflicts({("tcp", listener.port)}, hosts(listener))
        assert found.is_ssh is is_ssh


def test_a_port_at_one_address_takes_only_that():
    """From who listens there, or everywhere on the node that has it; all can still be reached."""
    (found,) = find_conflicts(
        {("tcp", 22)}, hosts(SSH, count=3), addresses=parse_addresses("192.0.2.2")
    )
    assert (found.nodes, found.is_ssh) == (("m2",), False)
    elsewhere = Listener("tcp", 22, "sshd", "192.0.2.9")
    assert (
        find_conflicts({("tcp", 22)}, hosts(elsewhere), addresses=parse_addresses("192.0.2.1"))
        == []
    )


def test_any_node_may_have_an_address_by_which_none_is_known():
    for address in ("127.0.0.1", "203.0.113.5"):
        (found,) = find_conflicts(
            {("tcp", 22)}, hosts(SSH, count=2), addresses=parse_addresses(address)
        )
        assert (found.nodes, found.is_ssh) == (("m1", "m2"), False)
        assert f"connect to it at {address} reach the service" in str(found)


def test_a_program_keeps_the_ipv6_clients_of_its_port():
    (found,) = find_conflicts({("tcp", 80)}, hosts(Listener("tcp", 80, "nginx", ipv6=True)))
    assert "reach the service instead, but IPv6 clients do not reach the service" in str(found)


def test_ssh_at_one_ipv6_address_loses_nothing_and_is_only_warned_of():
    sshd = hosts(Listener("tcp", 22, "sshd", "2001:db8::1", ipv6=True))
    (found,) = find_conflicts({("tcp", 22)}, sshd)
    assert (found.is_ssh, found.loses_ipv4, found.keeps_ipv6) == (False, False, True)
    for elsewhere in ("::1", "0.0.0.0"):
        assert find_conflicts({("tcp", 22)}, sshd, addresses=parse_addresses(elsewhere)) == []
