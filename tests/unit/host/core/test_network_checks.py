"""The network checks turn the reports of nodes into problems, each with a fix."""

import msgspec
import pytest
from swarmlet.host.core import network_checks
from swarmlet.host.core.network_checks import (
    CheckResult,
    CheckTarget,
    QueryFailure,
    evaluate_network_checks,
)
from swarmlet.model.api.network_checks import NetworkReport
from swarmlet.model.json_types import Json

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


def report(*peers: Json, **more: Json) -> NetworkReport:
    fields = {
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
    }
    return msgspec.convert(fields | more, NetworkReport)


def problems(results: list[CheckResult]) -> list[CheckResult]:
    return [result for result in results if result.result == network_checks.PROBLEM]


def test_healthy_nodes_pass_all_network_checks():
    results = evaluate_network_checks([B, A], {A.id: report(peer(B)), B.id: report(peer(A))}, {})
    assert results == [
        CheckResult("a", "forwarding", "ok", "the kernel is as planned"),
        CheckResult("a", "names"),
        CheckResult("b", "forwarding", "ok", "the kernel is as planned"),
        CheckResult("b", "names"),
        CheckResult("a", "clock"),
        CheckResult("b", "clock"),
        CheckResult("a <-> b", "control port"),
        CheckResult("a <-> b", "vxlan", "ok", "1450 bytes pass"),
    ]
    assert network_checks.format_problem_count(results) == "0 problems"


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
def test_the_encrypted_networks_check_follows_the_tunnel_probes(passage, finding):
    reports = {A.id: report(peer(B) | {"Encrypted": passage}), B.id: report(peer(A))}
    (result,) = (
        candidate
        for candidate in evaluate_network_checks([A, B], reports, {})
        if candidate.check == "encrypted networks"
    )
    assert result.where == "a <-> b"
    assert (result.result, result.detail) == finding[:2]
    assert result.fix.startswith(finding[2])


def test_a_nodes_forwarding_problems_are_reported():
    (result,) = problems(
        evaluate_network_checks([A], {A.id: report(Problems=["node b has no key"])}, {})
    )
    assert (result.where, result.detail) == ("a", "node b has no key")


def test_each_forwarding_difference_is_reported_with_a_fix():
    wrong = report(Differences=["route x is missing"], MoreDifferences=3, Resolver="it is gone")
    results = evaluate_network_checks([A], {A.id: wrong}, {})
    fix, log = (
        "swarmlet network doctor --fix",
        "the log of swarmletd on a says why (of a service: journalctl -u swarmletd)",
    )
    assert results == [
        CheckResult("a", "forwarding", "problem", "route x is missing", fix),
        CheckResult("a", "forwarding", "problem", "3 more differences", fix),
        CheckResult("a", "names", "problem", "it is gone", fix),
    ]
    (engine_problem,) = problems(
        evaluate_network_checks([A], {A.id: report(Engine="its rules are gone")}, {}, fixed=True)
    )
    assert (engine_problem.check, engine_problem.detail) == ("engine", "its rules are gone")
    assert engine_problem.fix.startswith("run systemctl restart docker on a")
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


def test_the_fix_for_a_lost_node_uses_its_id_if_its_name_is_ambiguous():
    """A new machine often has the name of the one that it replaces."""
    lost = B._replace(up=False)
    reports = {A.id: report()}
    [result] = problems(evaluate_network_checks([A, lost], reports, {}))
    assert result.fix.endswith("swarmlet node rm b")
    lost = lost._replace(name=A.name)
    [result] = problems(evaluate_network_checks([A, lost], reports, {}))
    assert result.fix.endswith(f"swarmlet node rm {lost.id}")


def test_removal_is_not_advised_for_a_node_whose_heartbeats_arrive():
    """The heartbeats may reach the leader only, or other nodes only."""
    for up, way in ((True, "b runs, because the leader"), (False, "allow tcp")):
        node, silent = B._replace(up=up, heard=True), {}
        if up:
            silent = {B.id: QueryFailure("b:2377 timed out", "")}
        [result] = problems(
            evaluate_network_checks([A, node], {A.id: report(peer(B, "none"))}, silent)
        )
        assert result.where == "b"
        assert result.fix.startswith(way)
        assert "node rm" not in result.fix


def test_an_unreachable_node_is_reported_once_and_not_for_each_peer():
    """Its problem includes which other nodes can reach it."""
    down, silent = C._replace(up=False), {B.id: QueryFailure("b:2377 timed out", "look at it")}
    results = evaluate_network_checks([A, B, down], {A.id: report(peer(B, "none"))}, silent)
    detail = "b:2377 timed out; a cannot reach it"
    assert problems(results) == [
        CheckResult("b", "control port", "problem", detail, "look at it"),
        CheckResult(
            *("c", "control port", "problem", "the node is down"),
            "run sudo swarmlet doctor on c; if the node is permanently lost: swarmlet node rm c",
        ),
    ]
    silent = {B.id: QueryFailure("b:2377 timed out", "")}
    reports = {A.id: report(peer(B, "none")), C.id: report(peer(B))}
    [only] = problems(evaluate_network_checks([A, B, C], reports, silent))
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
def test_failed_vxlan_probes_between_two_nodes_are_explained(there, back, detail, fix):
    reports = {A.id: report(peer(B, overlay=there)), B.id: report(peer(A, overlay=back))}
    [result] = problems(evaluate_network_checks([A, B], reports, {}))
    assert (result.where, result.check, result.detail) == ("a <-> b", "vxlan", detail)
    assert result.fix.startswith(fix)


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
        # A node of an older version does not report which probes it received.
        ("none", "none", "untried", "no packet comes back", "allow udp 4789 in both directions"),
        (
            *("small", "small", "well", "packets of 1450 bytes do not pass from b to a, small"),
            "lower the MTU",
        ),
    ],
)
def test_the_blocked_direction_between_two_nodes_is_named(overlay, at_a, at_b, detail, fix):
    """The direction is known when one node receives the other's probe, but its reply is lost."""
    reports = {
        A.id: report(peer(B, overlay=overlay, heard=at_a)),
        B.id: report(peer(A, overlay=overlay, heard=at_b)),
    }
    [result] = problems(evaluate_network_checks([A, B], reports, {}))
    assert result.detail.startswith(detail)
    assert result.fix.startswith(fix)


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
def test_a_blocking_firewall_is_named_with_the_command_that_opens_it(chain, traffic, detail, fix):
    results = evaluate_network_checks(
        [A], {A.id: report(Refusals=[{"Chain": chain, "Traffic": traffic}])}, {}
    )
    [result] = problems(results)
    assert (result.where, result.check) == ("a", "firewall")
    assert result.detail.startswith(detail)
    assert result.fix.startswith(fix)


def test_a_network_that_the_engine_cannot_create_is_reported_with_a_fix():
    message = "network red (10.0.1.0/24) cannot be made on this node: Pool overlaps"
    [result] = problems(evaluate_network_checks([A], {A.id: report(Unmade=[message])}, {}))
    assert (result.where, result.check, result.detail) == ("a", "forwarding", message)
    assert result.fix.startswith(
        "run docker network ls on a, and remove the network that has these"
    )


def test_the_firewall_of_the_node_that_receives_no_packets_is_named():
    reports = {
        A.id: report(peer(B, overlay="none", heard="none"), Suspects=["ufw"]),
        B.id: report(peer(A, overlay="none", heard="well"), Suspects=["firewalld"]),
    }
    [result] = problems(evaluate_network_checks([A, B], reports, {}))
    assert result.fix.endswith("; on a, check ufw (sudo ufw allow 4789/udp)")


@pytest.mark.parametrize(
    ("offsets", "named"),
    [
        ((0.0, 0.9, -0.1), {}),
        ((0.0, 2.5, 0.1), {"b": "it is 2.4 s ahead of the others"}),
        # The first node's own clock is wrong, so it is blamed.
        ((0.0, 3.0, 3.0), {"a": "it is 3.0 s behind the others"}),
        # No single clock is far from the median.
        ((0.0, 0.8, -0.8), {"c <-> b": "b is 1.6 s ahead of c"}),
        ((0.0, 2.0), {"a <-> b": "b is 2.0 s ahead of a"}),
    ],
)
def test_clocks_that_differ_by_more_than_a_second_are_a_problem(offsets, named):
    nodes = [A, B, C][: len(offsets)]
    reports = {n.id: report(ClockOffset=o) for n, o in zip(nodes, offsets, strict=True)}
    results = problems(evaluate_network_checks(nodes, reports, {}))
    assert {result.where: result.detail for result in results} == named
    assert {result.check for result in results} <= {"clock"}


def test_paths_that_were_not_probed_give_no_result():
    """A worker, for example, does not know the control ports of other workers."""
    stranger = B._replace(addr="", asked=False)
    results = evaluate_network_checks([A, stranger], {A.id: report(peer(B, "untried", "well"))}, {})
    assert [(result.where, result.check) for result in results] == [
        ("a", "forwarding"),
        ("a", "names"),
        ("a <-> b", "vxlan"),
    ]


@pytest.mark.parametrize("tunnelled", [False, True])
def test_advertise_addr_is_suggested_first_if_a_private_and_a_public_node_cannot_connect(tunnelled):
    far = B._replace(addr="203.0.113.10")
    there, back = (peer(node, "none", "none") | {"Tunnelled": tunnelled} for node in (far, A))
    reports = {A.id: report(there), B.id: report(back)}
    control, data = problems(evaluate_network_checks([A, far], reports, {}))
    for finding in (control, data):
        assert "--advertise-addr" in finding.fix.partition("allow")[0]


def test_unsaved_forwarding_records_give_a_warning_with_the_node_and_a_fix():
    results = network_checks.evaluate_network_checks([A], {A.id: report(Unsaved="no space")}, {})
    (warning,) = (result for result in results if result.result != network_checks.OK)
    assert warning[:3] == ("a", "disk", "warning")
    assert warning.detail.endswith(": no space")
    assert warning.fix.startswith("make room on that disk of a")


@pytest.mark.parametrize(
    ("kind", "text_of_0_4", "result", "fix"),
    [
        ("both-behind-nat", "both are behind NAT", "warning", "use constraints"),
        ("no-tunnel", "NAT needs a tunnel, but b has no WireGuard", "problem", "install WireGuard"),
        (
            "no-ipv4",
            "b has fd00::2, but packets of networks pass between nodes over IPv4 only",
            "problem",
            "give each node an IPv4 address",
        ),
    ],
)
def test_advice_follows_the_kind_of_an_obstacle_or_its_text_if_an_older_node_sends_no_kind(
    kind, text_of_0_4, result, fix
):
    for fields in ({"Obstacle": "other words", "ObstacleKind": kind}, {"Obstacle": text_of_0_4}):
        finding = evaluate_network_checks([A, B], {A.id: report(peer(B) | fields)}, {})[-1]
        assert finding.result == result
        assert finding.fix.startswith(fix)
