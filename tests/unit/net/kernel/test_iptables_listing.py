"""Whether the rules of iptables, such as those of ufw, let clients reach a TCP port."""

import pytest
from swarmlet.net.kernel.firewall import FirewallRuleset, client_packet

UFW = """\
-P INPUT DROP
-P FORWARD DROP
-N ufw-before-input
-N ufw-not-local
-N ufw-user-input
-A INPUT -m connmark --mark 0x10000000/0x10000000 -j ACCEPT
-A INPUT -j ufw-before-input
-A INPUT -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p icmp -m icmp --icmp-type 8 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
"""
ALLOW = "-p tcp -m tcp --dport 443 -j ACCEPT"


@pytest.mark.parametrize(
    ("rules", "verdict"),
    [
        ([], "closed"),
        ([ALLOW], "open"),
        (['-p tcp -m multiport --dports 80,400:500 -m comment --comment "-x" -j ACCEPT'], "open"),
        (["-p udp -m udp --dport 443 -j ACCEPT", "-i eth1 -j ACCEPT"], "closed"),
        (["! -i swl+ -p tcp -j REJECT --reject-with tcp-reset", ALLOW], "closed"),
        (["-s 192.0.2.1/32 -j REJECT", ALLOW], "open"),
        ([f"-s 192.0.2.0/24 {ALLOW}"], "unknown"),
        (["-j NFQUEUE --queue-num 1", ALLOW], "unknown"),
    ],
)
def test_a_port_is_reported_as_open_closed_or_unknown_according_to_the_iptables_rules(
    rules, verdict
):
    ruleset, packets = FirewallRuleset(b'{"nftables": []}'), [client_packet(443, "eth0")]
    ruleset.use_iptables(UFW + "".join(f"-A ufw-user-input {rule}\n" for rule in rules))
    found = bool(ruleset.blocking_chains(packets)), ruleset.suspect_chains(packets)
    expected = {"open": (False, ()), "closed": (True, ("ufw",)), "unknown": (False, ("ufw",))}
    assert found == expected[verdict]
