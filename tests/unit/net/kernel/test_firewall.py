"""Detection of other programs' firewall rules that block our packets, from nft's listing."""

import json
from collections.abc import Sequence

import pytest
from swarmlet.model.diagnostics import FirewallBlock, TrafficKind
from swarmlet.model.json_types import Json
from swarmlet.net.kernel.firewall import FirewallRuleset, Packet, required_packets

REQUIRED = required_packets(data_port=4789, control_port=2377, underlay="eth0")
INCOMING = [packet for packet in REQUIRED if packet.hook == "input"]


def match(left: Json, right: Json, op: str = "==") -> Json:
    return {"match": {"op": op, "left": left, "right": right}}


IIF = {"meta": {"key": "iifname"}}
MARK = {"ct": {"key": "mark"}}
STATE, STATUS = ({"ct": {"key": key}} for key in ("state", "status"))
UDP, TCP = ({"payload": {"protocol": p, "field": "dport"}} for p in ("udp", "tcp"))
ACCEPT, DROP = {"accept": None}, {"drop": None}
REJECT = {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}


def ruleset(
    *rules: tuple[str, list[Json]],
    table: tuple[str, str] = ("inet", "wall"),
    policy: str = "accept",
    hooks: tuple[str, ...] = ("input", "forward"),
) -> FirewallRuleset:
    """A ruleset with a base chain for each hook, and with these rules by chain."""
    family, name = table
    where = {"family": family, "table": name}
    entries: list[Json] = [{"metainfo": {}}, {"table": {"family": family, "name": name}}]
    for hook in hooks:
        base = {"type": "filter", "hook": hook, "prio": 10, "policy": policy}
        entries.append({"chain": where | {"name": hook} | base})
    others = {chain for chain, _ in rules} - set(hooks)
    entries += [{"chain": where | {"name": chain}} for chain in others]
    entries += [{"rule": where | {"chain": chain, "expr": expr}} for chain, expr in rules]
    return FirewallRuleset(json.dumps({"nftables": entries}).encode())


def refused(
    firewall: FirewallRuleset, packets: Sequence[Packet] = REQUIRED
) -> set[tuple[str, str]]:
    return {
        (r.chain.rpartition(" ")[2], r.traffic.value) for r in firewall.blocking_chains(packets)
    }


def firewalld(*opened: tuple[str, list[Json]]) -> FirewallRuleset:
    """The shape of firewalld's own chains, with the default zone at their end."""
    established = match(STATE, {"set": ["established", "related"]})
    rules: list[tuple[str, list[Json]]] = []
    for hook in ("input", "forward"):
        rules += [
            (hook, [established, ACCEPT]),
            (hook, [match(STATUS, "dnat", "in"), ACCEPT]),
            (hook, [match(IIF, "lo"), ACCEPT]),
            (hook, [match(STATE, "invalid", "in"), DROP]),
            (hook, [{"jump": {"target": f"{hook}_zones"}}]),
            (hook, [REJECT]),
        ]
    rules += [("input_public", [match(TCP, 22), ACCEPT]), *opened]
    for hook in ("input", "forward"):
        rules += [
            (f"{hook}_zones", [{"goto": {"target": f"{hook}_public"}}]),
            (f"{hook}_public", [REJECT]),
        ]
    return ruleset(*rules, table=("inet", "firewalld"))


EVERYTHING = {
    ("input", "vxlan"),
    ("input", "control"),
    ("forward", "tasks"),
    ("input", "names"),
}


def test_a_host_without_rules_refuses_nothing():
    assert FirewallRuleset(b'{"nftables": []}').blocking_chains(REQUIRED) == ()


def test_encrypted_networks_need_their_own_ports_and_devices_opened():
    packets = required_packets(data_port=4789, control_port=2377, underlay="eth0", encrypted=True)

    ours = {("input", "wireguard"), ("input", "encrypted"), ("forward", "encrypted")}
    assert refused(firewalld(), packets) == EVERYTHING | ours
    one_lane = ("input_public", [match(UDP, 4793), ACCEPT])
    assert refused(firewalld(one_lane), packets) == EVERYTHING | ours  # the other lane's is refused
    both = ("input_public", [match(UDP, {"set": [4793, 4794]}), ACCEPT])
    assert refused(firewalld(both), packets) == EVERYTHING | ours - {("input", "wireguard")}


def test_a_zone_firewall_refuses_all_until_ports_and_devices_are_opened():
    assert refused(firewalld()) == EVERYTHING
    opened = [
        ("input_public", [match(UDP, 4789), ACCEPT]),
        ("input_public", [match(TCP, {"set": [{"range": [2300, 2400]}]}), ACCEPT]),
    ]
    assert refused(firewalld(*opened)) == {("forward", "tasks"), ("input", "names")}
    swl0, bridges = (
        [
            (f"{hook}_zones", [match(IIF, name), {"goto": {"target": f"{hook}_trusted"}}])
            for hook in ("input", "forward")
        ]
        for name in ("swl0", "sl-*")
    )
    trusted = [(f"{hook}_trusted", [ACCEPT]) for hook in ("input", "forward")]
    assert refused(firewalld(*opened, *swl0, *bridges, *trusted)) == set()
    # Only one direction would pass.
    assert refused(firewalld(*opened, *swl0, *trusted)) == {
        ("forward", "tasks"),
        ("input", "names"),
    }


def test_a_drop_policy_blocks_all_packets_that_no_rule_accepts():
    assert refused(ruleset(policy="drop")) == EVERYTHING
    # As with the engine: FORWARD drops by default, and our rule accepts marked connections.
    marked = match({"&": [MARK, 0x1000_0000]}, 0x1000_0000)
    jump = ("forward", [{"jump": {"target": "DOCKER-USER"}}])
    user = ("DOCKER-USER", [marked, {"counter": {"packets": 1, "bytes": 1}}, ACCEPT])
    firewall = ruleset(jump, user, table=("ip", "filter"), policy="drop", hooks=("forward",))
    assert refused(firewall) == set()


@pytest.mark.parametrize(
    "rule",
    [
        [{"xt": None}, ACCEPT],
        [match(UDP, "@allowed"), ACCEPT],
        [match({"payload": {"protocol": "ip", "field": "saddr"}}, "10.0.0.2"), ACCEPT],
        [{"vmap": {"key": UDP, "data": "@ports"}}],
    ],
)
def test_a_chain_with_an_unsupported_rule_is_reported_as_only_possibly_blocking(rule):
    firewall = ruleset(("input", rule), policy="drop", hooks=("input",))
    assert ("input", "vxlan") not in refused(firewall)
    assert firewall.suspect_chains(INCOMING) == ("nft table inet wall, chain input",)


def test_ufw_and_firewalld_are_recognised_by_their_chains():
    user = ("ufw-user-input", [{"xt": None}, ACCEPT])
    jump = ("INPUT", [{"jump": {"target": "ufw-user-input"}}])
    firewall = ruleset(jump, user, table=("ip", "filter"), policy="drop", hooks=("INPUT",))
    assert firewall.suspect_chains(INCOMING) == ()  # hook names are lower case
    firewall = ruleset(
        ("input", jump[1]), user, table=("ip", "filter"), policy="drop", hooks=("input",)
    )
    assert firewall.suspect_chains(INCOMING) == ("ufw",)
    assert firewalld().suspect_chains(INCOMING) == ("firewalld",)


def test_return_after_goto_and_endless_jumps_are_evaluated_correctly():
    back = ruleset(
        ("input", [{"goto": {"target": "maybe"}}]),
        ("input", [DROP]),
        ("maybe", [match(TCP, 2377), {"return": None}]),
        ("maybe", [match(UDP, 4789), DROP]),
    )
    assert refused(back) == {("input", "vxlan")}
    endless = ruleset(
        ("input", [{"jump": {"target": "self"}}]), ("self", [{"jump": {"target": "self"}}])
    )
    assert refused(endless) == set()


def test_our_own_table_and_ipv6_tables_are_ignored():
    assert refused(ruleset(policy="drop", table=("ip", "swarmlet"))) == set()
    assert refused(ruleset(policy="drop", table=("ip6", "wall"))) == set()
    firewall = ruleset(policy="drop").blocking_chains(REQUIRED)
    assert (
        FirewallBlock(chain="nft table inet wall, chain input", traffic=TrafficKind.VXLAN)
        in firewall
    )


def test_a_rule_for_new_connections_does_not_accept_untracked_vxlan():
    rule = ("input", [match(STATE, "new"), match(UDP, 4789), ACCEPT])
    assert ("input", "vxlan") in refused(ruleset(rule, policy="drop", hooks=("input",)))
    opened = ("input", [match(STATE, {"set": ["new", "untracked"]}), match(UDP, 4789), ACCEPT])
    assert ("input", "vxlan") not in refused(ruleset(opened, policy="drop", hooks=("input",)))
