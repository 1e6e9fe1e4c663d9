"""Conflicts between published ports and the programs that listen on the hosts."""

from swarmlet.model.listeners import HostListeners, Listener, find_conflicts
from swarmlet.model.publish_addresses import parse_addresses

SSH = Listener("tcp", 22, "sshd")


def hosts(*listeners: Listener, count: int = 1) -> list[HostListeners]:
    return [HostListeners(f"m{n}", f"192.0.2.{n}", listeners) for n in range(1, count + 1)]


def test_a_port_conflict_names_the_program_and_its_nodes():
    """One conflict covers all nodes; other protocols and ports do not conflict."""
    nodes = hosts(SSH, Listener("udp", 53, "dnsmasq"), count=5)
    (conflict,) = find_conflicts({("tcp", 22), ("tcp", 53), ("udp", 54)}, nodes)
    assert conflict.is_ssh
    assert str(conflict).startswith("port 22/tcp is in use by sshd on nodes m1, m2, m3 and 2 more:")
    assert find_conflicts({("udp", 53)}, nodes)[0].is_ssh is False


def test_ssh_is_recognized_by_its_port_or_its_program():
    """A listener on loopback does not count."""
    for listener, is_ssh in (
        (Listener("tcp", 22, "systemd"), True),
        (Listener("tcp", 2222, "sshd"), True),
        (Listener("tcp", 22, "sshd", "192.0.2.1"), True),
        (Listener("tcp", 22, "sshd", "127.0.0.1"), False),
        (Listener("tcp", 80, "nginx"), False),
    ):
        (conflict,) = find_conflicts({("tcp", listener.port)}, hosts(listener))
        assert conflict.is_ssh is is_ssh


def test_a_port_published_at_one_address_conflicts_only_at_that_address():
    """A wildcard listener conflicts only on the node with that address, and is no SSH lockout."""
    (conflict,) = find_conflicts(
        {("tcp", 22)}, hosts(SSH, count=3), addresses=parse_addresses("192.0.2.2")
    )
    assert (conflict.nodes, conflict.is_ssh) == (("m2",), False)
    elsewhere = Listener("tcp", 22, "sshd", "192.0.2.9")
    assert (
        find_conflicts({("tcp", 22)}, hosts(elsewhere), addresses=parse_addresses("192.0.2.1"))
        == []
    )


def test_an_address_that_no_node_advertises_conflicts_on_every_node():
    for address in ("127.0.0.1", "203.0.113.5"):
        (conflict,) = find_conflicts(
            {("tcp", 22)}, hosts(SSH, count=2), addresses=parse_addresses(address)
        )
        assert (conflict.nodes, conflict.is_ssh) == (("m1", "m2"), False)
        assert f"connect to it at {address} reach the service" in str(conflict)


def test_a_port_conflict_warns_that_ipv6_clients_do_not_reach_the_service():
    (conflict,) = find_conflicts({("tcp", 80)}, hosts(Listener("tcp", 80, "nginx", ipv6=True)))
    assert "reach the service instead, but IPv6 clients do not reach the service" in str(conflict)


def test_publishing_port_22_is_no_lockout_if_sshd_listens_on_one_ipv6_address():
    sshd = hosts(Listener("tcp", 22, "sshd", "2001:db8::1", ipv6=True))
    (conflict,) = find_conflicts({("tcp", 22)}, sshd)
    assert (conflict.is_ssh, conflict.loses_ipv4, conflict.keeps_ipv6) == (False, False, True)
    for elsewhere in ("::1", "0.0.0.0"):
        assert find_conflicts({("tcp", 22)}, sshd, addresses=parse_addresses(elsewhere)) == []
