"""Which chains of iptables need a rule of ours."""

import pytest
from swarmlet.net.kernel.iptables import can_refuse, evaluate_chains

OURS = "-m connmark --mark 0x10000000/0x10000000 -j ACCEPT"


@pytest.mark.parametrize(
    ("listing", "accept", "accept_chain", "guarded"),
    [
        ({}, set(), "", set()),
        ({"FORWARD": ["-P FORWARD ACCEPT"]}, set(), "", set()),
        ({"FORWARD": ["-P FORWARD DROP"]}, set(), "FORWARD", set()),
        (
            {"FORWARD": ["-P FORWARD DROP"], "DOCKER-USER": ["-N DOCKER-USER"]},
            set(),
            "DOCKER-USER",
            set(),
        ),
        ({"INPUT": ["-P INPUT ACCEPT"]}, set(), "", set()),
        ({"INPUT": ["-P INPUT ACCEPT", f"-A INPUT {OURS}"]}, {"INPUT"}, "", set()),
        ({"INPUT": ["-P INPUT DROP"]}, set(), "", {"INPUT"}),
        # Docker Engine 28, about a container in a network that Engine 20.10 made.
        (
            {"raw PREROUTING": ["-A PREROUTING -d 10.0.1.4/32 ! -i sl-espp -j DROP"]},
            set(),
            "",
            {"raw PREROUTING"},
        ),
        ({"raw PREROUTING": ["-A PREROUTING -i eth1 -j CT --notrack"]}, set(), "", set()),
        ({"raw PREROUTING": ["-A PREROUTING -i swl+ -j ACCEPT"]}, {"raw PREROUTING"}, "", set()),
    ],
)
def test_our_rule_is_needed_where_packets_would_be_refused(listing, accept, accept_chain, guarded):
    chains = evaluate_chains(listing)
    assert (chains.accept, chains.accept_chain, chains.guarded) == (accept, accept_chain, guarded)


def test_chains_of_the_engine_that_a_flush_has_emptied_do_not_count_as_its_rules():
    flushed = {"FORWARD": ["-P FORWARD DROP"], "DOCKER-USER": ["-N DOCKER-USER"]}
    whole = flushed | {"FORWARD": ["-P FORWARD DROP", "-A FORWARD -j DOCKER-USER"]}
    assert evaluate_chains(whole).calls_engine
    assert not evaluate_chains(flushed).calls_engine


@pytest.mark.parametrize(
    "jump", ["-j DOCKER-ISOLATION-STAGE-1", "-o docker0 -j DOCKER", "-j DOCKER-FORWARD"]
)
def test_the_engine_has_its_rules_while_it_moves_the_jump_to_docker_user(jump):
    assert evaluate_chains({"FORWARD": ["-P FORWARD DROP", f"-A FORWARD {jump}"]}).calls_engine


INNER = "-A FORWARD -m connmark --mark 0x10000000/0x31000000 -j ACCEPT"
OUTER = f"-A FORWARD {OURS}"
JUMP = "-A FORWARD -j DOCKER-USER"
ENGINE = "-A FORWARD -j DOCKER-FORWARD"


@pytest.mark.parametrize(
    ("rules", "in_order"),
    [
        ([INNER, JUMP, OUTER, ENGINE], {"FORWARD", "FORWARD, before DOCKER-USER"}),
        ([JUMP, ENGINE, INNER, OUTER], set()),
        ([INNER, OUTER, JUMP], {"FORWARD, before DOCKER-USER"}),
        ([ENGINE, OUTER], {"FORWARD"}),
    ],
)
def test_our_forward_rules_are_in_order_only_around_the_jump_to_docker_user(rules, in_order):
    chains = evaluate_chains({"FORWARD": ["-P FORWARD DROP", *rules]})
    assert chains.accept - chains.misplaced == in_order


@pytest.mark.parametrize(
    ("listing", "refuses"),
    [
        ("-P FORWARD DROP\n-A DOCKER -j DROP\n-A DOCKER-USER -j RETURN", False),
        ('-A DOCKER-USER -m comment --comment "no -j DROP" -j ACCEPT', False),
        ("-A DOCKER-USER -i eth0 -j REJECT --reject-with icmp-port-unreachable", True),
        ("-A DOCKER-USER -i eth0 -g mine\n-A mine -j LOG\n-A mine -j DROP", True),
    ],
)
def test_a_chain_can_refuse_through_its_own_rules_or_through_chains_that_it_calls(listing, refuses):
    assert can_refuse("DOCKER-USER", listing) is refuses
