"""What is wrong, from what nodes found: each fact has its sentence and its way out."""

from typing import Any

import pytest
from swarmlet.host.core import network_checks
from swarmlet.host.core.network_checks import (
    CheckResult,
    CheckTarget,
    QueryFailure,
    evaluate_network_checks,
)

Json = Any

A, B, C = (CheckTarget(f"id-{n}", n, f"10.0.0.{i}") for i, n in enumerate("abc", start=1))


def peer(
    node: CheckTarget, control: str = "well", overlay: str = "well", heard: str = "untried"
) -> Json:
    return {
        "NodeID": node.id,
        "Hostname": node.name,
        "Addr": f"{node.addr}:2377",
        "Control": control,
        "Overlay": overlay,
        "Heard": heard,
        "Encrypted": "untried",
    }


def report(*peers: Json, **more: Json) -> Json:
    return {
        "ClockOffset": 0.0,
        "Differences": [],
        "MoreDifferences": 0,
        "Repaired": [],
        "Failure": "",
        "Unmade": [],
        "Problems": [],
        "Resolver": "",
        "Engine": "",
        "Refusals": [],
        "Suspects": [],
        "MTU": 1450,
        "DataPathPort": 4789,
        "ControlPort": 2377,
        "EncryptedPorts": [4793, 4794],
        "Peers": list(peers),
    } | more


def bad(found: list[CheckResult]) -> list[CheckResult]:
    return [one for one in found if one.result == network_checks.PROBLEM]


def test_all_well():
    found = evaluate_network_checks([B, A], {A.id: report(peer(B)), B.id: report(peer(A))}, {})
    assert found == [
        CheckResult("a", "forwarding", "ok", "the kernel is as planned"),
        CheckResult("a", "names"),
        CheckResult("b", "forwarding", "ok", "the kernel is as planned"),
        CheckResult("b", "names"),
        CheckResult("a", "clock"),
        CheckResult("b", "clock"),
        CheckResult("a <-> b", "control port"),
        CheckResult("a <-> b", "vxlan", "ok", "1450 bytes pass"),
    ]
    assert network_checks.format_problem_count(found) == "0 problems"


@pytest.mark.parametrize(
    ("passage", "finding"),
    [
        ("well", ("ok", "large packets pass", "")),
        (
            "small",
            ("problem", "large packets do not pass, small ones do", "lower the MTU of their"),
        ),
        ("none", ("problem", "a receives no answer", "allow udp 4793 and 4794 in both directions")),
    ],
)
def test_encrypted_networks_are_judged_where_they_lead(passage, finding):
    reports = {A.id: report(peer(B) | {"Encrypted": passage}), B.id: report(peer(A))}
    (found,) = (
        one
        for one in evaluate_network_checks([A, B], reports, {})
        if one.check == "encrypted networks"
    )
    assert found.where == "a <-> b"
    assert (found.result, found.detail) == finding[:2]
    assert found.fix.startswith(finding[2])


def test_what_a_node_cannot_forward_is_named():
    (found,) = bad(evaluate_network_checks([A], {A.id: report(Problems=["node b has no key"])}, {}))
    assert (found.where, found.detail) == ("a", "node b has no key")


def test_each_difference_is_named_with_its_way_out():
    wrong = report(Differences=["route x is missing"], MoreDifferences=3, Resolver="it is gone")
    found = evaluate_network_checks([A], {A.id: wrong}, {})
    fix, log = (
        "swarmlet network doctor --fix",
        "the log of swarmletd on a says why (of a service: journalctl -u swarmletd)",
    )
    assert found == [
        CheckResult("a", "forwarding", "problem", "route x is missing", fix),
        CheckResult("a", "forwarding", "problem", "3 more differences", fix),
        CheckResult("a", "names", "problem", "it is gone", fix),
    ]
    (lame,) = bad(
        evaluate_network_checks([A], {A.id: report(Engine="its rules are gone")}, {}, fixed=True)
    )
    assert (lame.check, lame.detail) == ("engine", "its rules are gone")
    assert lame.fix.startswith("run systemctl restart docker on a")
    after = evaluate_network_checks(
        [A], {A.id: report(Differences=["y"], Repaired=["x"])}, {}, fixed=True
    )
    assert after[:2] == [
        CheckResult("a", "forwarding", "repaired", "x"),
        CheckResult("a", "forwarding", "problem", "y", log),
    ]
    assert network_checks.format_problem_count(after) == "1 problem"
    failed = evaluate_network_checks([A], {A.id: report(Failure="nft: no")}, {})
    assert failed[0] == CheckResult("a", "forwarding", "problem", "nft: no", log)


def test_a_lost_node_is_removed_by_what_names_only_it():
    """A new machine often has the name of the one that it replaces."""
    lost = B._replace(up=False)
    reports = {A.id: report()}
    [found] = bad(evaluate_network_checks([A, lost], reports, {}))
    assert found.fix.endswith("swarmlet node rm b")
    lost = lost._replace(name=A.name)
    [found] = bad(evaluate_network_checks([A, lost], reports, {}))
    assert found.fix.endswith(f"swarmlet node rm {lost.id}")


def test_a_lost_manager_is_demoted_first():
    lost = B._replace(up=False, manager=True)
    [found] = bad(evaluate_network_checks([A, lost], {A.id: report()}, {}))
    assert found.fix.endswith("is permanently lost: swarmlet node demote b && swarmlet node rm b")


def test_a_node_that_only_some_do_not_hear_is_not_to_be_removed():
    """Neither one that the leader hears and nobody reaches, nor one that only others heard."""
    for up, way in ((True, "b runs, because the leader"), (False, "allow tcp")):
        node, silent = B._replace(up=up, heard=True, manager=True), {}
        if up:
            silent = {B.id: QueryFailure("b:2377 timed out", "")}
        [found] = bad(evaluate_network_checks([A, node], {A.id: report(peer(B, "none"))}, silent))
        assert found.where == "b"
        assert found.fix.startswith(way)
        assert "node rm" not in found.fix


def test_a_node_that_is_down_or_silent_is_one_problem_and_its_pairs_are_none():
    """What others found on their way to the silent one is said with it."""
    down, silent = C._replace(up=False), {B.id: QueryFailure("b:2377 timed out", "look at it")}
    found = evaluate_network_checks([A, B, down], {A.id: report(peer(B, "none"))}, silent)
    detail = "b:2377 timed out; a cannot reach it"
    assert bad(found) == [
        CheckResult("b", "control port", "problem", detail, "look at it"),
        CheckResult(
            *("c", "control port", "problem", "the node is down"),
            "run sudo swarmlet doctor on c; if the node is permanently lost: swarmlet node rm c",
        ),
    ]
    silent = {B.id: QueryFailure("b:2377 timed out", "")}
    reports = {A.id: report(peer(B, "none")), C.id: report(peer(B))}
    [only] = bad(evaluate_network_checks([A, B, C], reports, silent))
    assert only.detail == "b:2377 timed out; a cannot reach it; c can reach it"


@pytest.mark.parametrize(
    ("there", "back", "detail", "fix"),
    [
        ("none", "none", "no packet comes back", "allow udp 4789 in both directions"),
        ("none", "well", "no packet comes back", "allow udp 4789 in both directions"),
        ("small", "none", "no packet comes back", "allow udp 4789 in both directions"),
        (
            "small",
            "well",
            "packets of 1450 bytes do not pass, small ones do",
            "lower the MTU of their interfaces to what the path",
        ),
        ("unknown", "well", "a does not know b yet", "if this does not change, the log"),
    ],
)
def test_what_does_not_pass_between_two(there, back, detail, fix):
    reports = {A.id: report(peer(B, overlay=there)), B.id: report(peer(A, overlay=back))}
    [found] = bad(evaluate_network_checks([A, B], reports, {}))
    assert (found.where, found.check, found.detail) == ("a <-> b", "vxlan", detail)
    assert found.fix.startswith(fix)


@pytest.mark.parametrize(
    ("overlay", "at_a", "at_b", "detail", "fix"),
    [
        (
            *("none", "none", "well", "no packet passes from b to a, only in the other direction"),
            "allow udp 4789 from 10.0.0.2 to 10.0.0.1: in both hosts' firewalls",
        ),
        (
            *("none", "small", "none", "no packet passes from a to b, only in the other direction"),
            "allow udp 4789 from 10.0.0.1 to 10.0.0.2: in both hosts' firewalls",
        ),
        (
            *("none", "none", "none", "no packet passes in either direction"),
            "allow udp 4789 in both directions between 10.0.0.1 and 10.0.0.2",
        ),
        # A node of an older version does not say what it heard.
        ("none", "none", "untried", "no packet comes back", "allow udp 4789 in both directions"),
        (
            *("small", "small", "well", "packets of 1450 bytes do not pass from b to a, small"),
            "lower the MTU",
        ),
    ],
)
def test_the_way_that_is_broken_is_named(overlay, at_a, at_b, detail, fix):
    """When one node heard the other's question, and its answer was not heard."""
    reports = {
        A.id: report(peer(B, overlay=overlay, heard=at_a)),
        B.id: report(peer(A, overlay=overlay, heard=at_b)),
    }
    [found] = bad(evaluate_network_checks([A, B], reports, {}))
    assert found.detail.startswith(detail)
    assert found.fix.startswith(fix)


@pytest.mark.parametrize(
    ("chain", "traffic", "detail", "fix"),
    [
        (
            *("nft table inet firewalld, chain filter_INPUT", "vxlan"),
            "nft table inet firewalld, chain filter_INPUT refuses packets to 4789/udp from other",
            "sudo firewall-cmd --permanent --add-port=4789/udp && sudo firewall-cmd --reload",
        ),
        (
            *("nft table inet firewalld, chain filter_FORWARD", "tasks"),
            "nft table inet firewalld, chain filter_FORWARD refuses packets between tasks of ",
            "sudo firewall-cmd --permanent --zone=trusted --add-interface=swl0 ",
        ),
        (
            *("nft table inet firewalld, chain filter_INPUT", "names"),
            "nft table inet firewalld, chain filter_INPUT refuses DNS queries of the node's own ",
            "sudo firewall-cmd --permanent --zone=trusted --add-interface=sl-+ && sudo ",
        ),
        (
            *("nft table inet firewalld, chain filter_INPUT", "wireguard"),
            "nft table inet firewalld, chain filter_INPUT refuses packets to 4793/udp and 4794",
            "sudo firewall-cmd --permanent --add-port=4793/udp --add-port=4794/udp && sudo ",
        ),
        (
            *("nft table inet filter, chain input", "encrypted"),
            "nft table inet filter, chain input refuses packets of encrypted networks",
            "accept packets that arrive on swl1, swlw0, swlw1, sl-* in this chain;",
        ),
        (
            *("nft table inet filter, chain input", "control"),
            "nft table inet filter, chain input refuses packets to 2377/tcp from other nodes",
            "accept packets to 2377/tcp from other nodes in this chain; a rule in another chain",
        ),
    ],
)
def test_a_firewall_that_refuses_is_named_with_what_opens_it(chain, traffic, detail, fix):
    found = evaluate_network_checks(
        [A], {A.id: report(Refusals=[{"Chain": chain, "Traffic": traffic}])}, {}
    )
    [one] = bad(found)
    assert (one.where, one.check) == ("a", "firewall")
    assert one.detail.startswith(detail)
    assert one.fix.startswith(fix)


def test_a_network_that_the_engine_refuses_to_make_is_named_with_a_way_out():
    said = "network red (10.0.1.0/24) cannot be made on this node: Pool overlaps"
    [found] = bad(evaluate_network_checks([A], {A.id: report(Unmade=[said])}, {}))
    assert (found.where, found.check, found.detail) == ("a", "forwarding", said)
    assert found.fix.startswith("run docker network ls on a, and remove the network that has these")


def test_who_may_refuse_packets_is_named_where_none_arrive():
    reports = {
        A.id: report(peer(B, overlay="none", heard="none"), Suspects=["ufw"]),
        B.id: report(peer(A, overlay="none", heard="well"), Suspects=["firewalld"]),
    }
    [found] = bad(evaluate_network_checks([A, B], reports, {}))
    assert found.fix.endswith("; on a, check ufw (sudo ufw allow 4789/udp)")


@pytest.mark.parametrize(
    ("offsets", "named"),
    [
        ((0.0, 0.9, -0.1), {}),
        ((0.0, 2.5, 0.1), {"b": "it is 2.4 s ahead of the others"}),
        # The asker's own clock is wrong: it is the one to blame.
        ((0.0, 3.0, 3.0), {"a": "it is 3.0 s behind the others"}),
        # No single one is far from the middle.
        ((0.0, 0.8, -0.8), {"c <-> b": "b is 1.6 s ahead of c"}),
        ((0.0, 2.0), {"a <-> b": "b is 2.0 s ahead of a"}),
    ],
)
def test_clocks_that_differ_by_more_than_a_second(offsets, named):
    nodes = [A, B, C][: len(offsets)]
    reports = {n.id: report(ClockOffset=o) for n, o in zip(nodes, offsets, strict=True)}
    found = bad(evaluate_network_checks(nodes, reports, {}))
    assert {one.where: one.detail for one in found} == named
    assert {one.check for one in found} <= {"clock"}


def test_what_was_not_tried_is_no_check():
    """As on a worker, which knows no control port of other workers."""
    stranger = B._replace(addr="", asked=False)
    found = evaluate_network_checks([A, stranger], {A.id: report(peer(B, "untried", "well"))}, {})
    assert [(one.where, one.check) for one in found] == [
        ("a", "forwarding"),
        ("a", "names"),
        ("a <-> b", "vxlan"),
    ]


@pytest.mark.parametrize("tunnelled", [False, True])
def test_a_silent_pair_of_a_private_and_a_public_address_is_told_of_nat_first(tunnelled):
    far = B._replace(addr="203.0.113.10")
    there, back = (peer(node, "none", "none") | {"Tunnelled": tunnelled} for node in (far, A))
    reports = {A.id: report(there), B.id: report(back)}
    control, data = bad(evaluate_network_checks([A, far], reports, {}))
    for finding in (control, data):
        assert "--advertise-addr" in finding.fix.partition("allow")[0]
