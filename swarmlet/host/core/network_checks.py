"""The checks of ``network doctor``: they turn reports of nodes into problems and fixes. Pure."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import combinations
from typing import Final, NamedTuple

from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import LET_THROUGH
from swarmlet.model import older_texts
from swarmlet.model.api.network_checks import NetworkReport, PeerReport
from swarmlet.model.paths import GIVE_IPV4, GIVE_PUBLIC, ObstacleKind, is_public
from swarmlet.net.plan.constants import ENGINE_TABLE

OK: Final = "ok"
WARNING: Final = "warning"
PROBLEM: Final = "problem"
REPAIRED: Final = "repaired"

#: Seconds by which clocks may differ: certificates and logs tolerate that, and NTP does better.
CLOCK: Final = 1.0

#: Timeout in seconds for a node to check itself and its connections to all others.
NODE_CHECK_TIMEOUT: Final = 120.0

#: Attempts to check new tunnels; a failing one takes about 4 s. Handshakes that both ends begin at
#: once undo each other, and WireGuard repeats them only after 5 s, when they may cross again.
TUNNEL_TRIES: Final = 6

FORWARDING: Final = "forwarding"
NAMES: Final = "names"
FIREWALL: Final = "firewall"
ENGINE: Final = "engine"
CLOCKS: Final = "clock"
CONTROL: Final = "control port"
DISK: Final = "disk"
VXLAN: Final = "vxlan"
ENCRYPTED: Final = "encrypted networks"
TUNNEL: Final = "tunnel"

#: No other table can accept what the engine's table refuses, and a network's options are fixed.
REOPEN_NETWORKS: Final = (
    "an engine before 28 made a network here: drain the node, run docker network prune --filter "
    f"label={NETWORK_LABEL} on it, and activate it; or set firewall-backend to iptables"
)

_LOG: Final = "the log of swarmletd on {} says why (of a service: journalctl -u swarmletd)"
_FIX: Final = "swarmlet network doctor --fix"


class CheckResult(NamedTuple):
    """The result of a check of a node or a pair: ``detail`` is the finding, ``fix`` the remedy."""

    where: str
    check: str
    result: str = OK
    detail: str = ""
    fix: str = ""


class CheckTarget(NamedTuple):
    """A node for ``network doctor`` to check. ``up``: the managers do not consider it down.

    ``asked``: False if only other nodes' reports about it are used. ``heard``: the leader receives
    its heartbeats, or other nodes did when it went down. ``copied`` is the leader's message about a
    second machine with this node's identity. ``may_be_locked``: it is a manager under autolock.
    """

    id: str
    name: str
    addr: str = ""
    up: bool = True
    asked: bool = True
    manager: bool = False
    heard: bool = False
    copied: str = ""
    may_be_locked: bool = False


class QueryFailure(NamedTuple):
    message: str
    fix: str


class NodePair(NamedTuple):
    """One node's probe of another: the prober's whole report, and its entry for that peer."""

    prober: CheckTarget
    probed: CheckTarget
    report: NetworkReport
    peer: PeerReport


#: Selects the result of one kind of probe.
_Probe = Callable[[PeerReport], str]


def evaluate_network_checks(
    nodes: Sequence[CheckTarget],
    reports: Mapping[str, NetworkReport],
    silent: Mapping[str, QueryFailure],
    *,
    fixed: bool = False,
) -> list[CheckResult]:
    """Turn the nodes' network reports into doctor's results. ``fixed``: after a repair."""
    ordered = sorted(nodes, key=lambda n: (n.name, n.id))
    findings: list[CheckResult] = []
    for node in ordered:
        if not node.asked:
            continue
        report = reports.get(node.id)
        if not node.up:
            # The advice has a command, in which a name that two nodes share would be refused.
            is_unique = [peer.name for peer in nodes].count(node.name) == 1
            findings.append(_down_node_finding(node, node.name if is_unique else node.id))
        elif report is None:
            failure = silent.get(node.id, QueryFailure("it was not asked", ""))
            detail = "; ".join([failure.message, *_describe_reachability(node, ordered, reports)])
            fix = _unlock_advice(node) + (failure.fix or _silent_node_advice(node))
            findings.append(CheckResult(node.name, CONTROL, PROBLEM, detail, fix))
        else:
            findings += _node_findings(node, report, fixed=fixed)

    if len(reports) > 1:
        offsets = {n: reports[n.id].clock_offset for n in ordered if n.id in reports}
        findings += _clock_findings(offsets)

    # A down or silent node has its finding. Its pairs would repeat that for every other node.
    answering = [node for node in ordered if node.up and node.id not in silent]
    for first, other in combinations(answering, 2):
        findings += _pair_findings(first, other, reports)
    return findings


def tunnel_failures(
    nodes: Sequence[CheckTarget], findings: Sequence[CheckResult]
) -> list[CheckResult]:
    """The findings that a tunnel is broken, or that one of ``nodes`` does not answer."""
    names = {node.name for node in nodes}
    return [
        finding
        for finding in findings
        if finding.result == PROBLEM
        if finding.check in {ENCRYPTED, TUNNEL}
        or (finding.check == CONTROL and finding.where in names)
    ]


def _silent_node_advice(node: CheckTarget) -> str:
    if node.heard:
        return f"{node.name} runs, because the leader receives its heartbeats: {LET_THROUGH}"
    return f"check that {node.name} is up and that swarmletd runs on it"


def _down_node_finding(node: CheckTarget, reference: str) -> CheckResult:
    if node.heard:
        detail = "the node cannot reach the leader, but other nodes received its heartbeats"
        fix = f"allow tcp from {node.addr or node.name} to the managers' ports"
        return CheckResult(node.name, CONTROL, PROBLEM, detail, fix)
    lost = f"swarmlet node rm {reference}"
    fix = f"run sudo swarmlet doctor on {node.name}; if the node is permanently lost: {lost}"
    return CheckResult(node.name, CONTROL, PROBLEM, "the node is down", _unlock_advice(node) + fix)


def _unlock_advice(node: CheckTarget) -> str:
    """Advice to unlock a silent node that may be a locked manager, which looks switched off."""
    advice = f"if {node.name} was restarted, run sudo swarmlet unlock there; otherwise "
    return advice if node.may_be_locked else ""


def _describe_reachability(
    node: CheckTarget, nodes: Sequence[CheckTarget], reports: Mapping[str, NetworkReport]
) -> Iterator[str]:
    by_reachability: dict[bool, list[str]] = {}
    for other in nodes:
        peer = _entry_for(reports.get(other.id), node)
        if peer is not None and peer.control != "untried":
            by_reachability.setdefault(peer.control == "well", []).append(other.name)
    for reachable, names in by_reachability.items():
        yield f"{', '.join(names)} {'can' if reachable else 'cannot'} reach it"


def format_problem_count(findings: Sequence[CheckResult]) -> str:
    number = sum(1 for finding in findings if finding.result == PROBLEM)
    return f"{number} problem{'' if number == 1 else 's'}"


def _node_findings(
    node: CheckTarget, report: NetworkReport, *, fixed: bool
) -> Iterator[CheckResult]:
    log = _LOG.format(node.name)
    for text in report.repaired:
        yield CheckResult(node.name, FORWARDING, REPAIRED, text)
    fix = log if fixed else _FIX
    for text in report.differences:
        yield CheckResult(node.name, FORWARDING, PROBLEM, text, fix)
    for text in report.unmade:
        hint = (
            f"run docker network ls on {node.name}, and remove the network that has these "
            "addresses; or choose other addresses for the cluster's network"
        )
        yield CheckResult(node.name, FORWARDING, PROBLEM, text, hint)
    if omitted := report.more_differences:
        yield CheckResult(node.name, FORWARDING, PROBLEM, f"{omitted} more differences", fix)
    for text in filter(None, [report.failure, *report.problems]):
        yield CheckResult(node.name, FORWARDING, PROBLEM, text, log)
    if not (report.failure or report.differences or report.repaired):
        yield CheckResult(node.name, FORWARDING, detail="the kernel is as planned")
    for refusal in report.refusals:
        traffic, advice = _firewall_advice(refusal.traffic, refusal.chain, report)
        detail = f"{refusal.chain} refuses {traffic}"
        yield CheckResult(node.name, FIREWALL, PROBLEM, detail, advice)
    if engine_problem := report.engine:
        # The engine recreates its rules only when it starts.
        hint = (
            f"run systemctl restart docker on {node.name}; with live-restore, containers continue"
        )
        yield CheckResult(node.name, ENGINE, PROBLEM, engine_problem, hint)
    if unsaved := report.unsaved:
        detail = f"after a boot without managers it would use older rules and names: {unsaved}"
        hint = f"make room on that disk of {node.name}, or mount it writable again"
        yield CheckResult(node.name, DISK, WARNING, detail, hint)
    resolver = report.resolver
    yield CheckResult(node.name, NAMES, PROBLEM if resolver else OK, resolver, resolver and fix)


#: The kinds of traffic that use swarmlet's devices: a description, then the devices.
_DEVICES: Final = {
    "tasks": ("packets between tasks of different nodes", "swl0", "sl-*"),
    "names": ("DNS queries of the node's own tasks", "sl-*"),
    "encrypted": ("packets of encrypted networks", "swl1", "swlw0", "swlw1", "sl-*"),
}


def _firewall_advice(traffic: str, chain: str, report: NetworkReport) -> tuple[str, str]:
    """Describe the traffic that a firewall chain refuses, and how to allow it."""
    if traffic in _DEVICES:
        description, *devices = _DEVICES[traffic]
        packets = f"packets that arrive on {', '.join(devices)}"
        interfaces = (f"--add-interface={device.replace('*', '+')}" for device in devices)
        firewalld = f"--zone=trusted {' '.join(interfaces)}"
    else:
        ports = {
            "vxlan": [f"{report.data_path_port}/udp"],
            "control": [f"{report.control_port}/tcp"],
            "wireguard": [f"{port}/udp" for port in report.encrypted_ports],
        }[traffic]
        port_list = " and ".join(ports)
        description = packets = f"packets to {port_list} from other nodes"
        firewalld = " ".join(f"--add-port={port}" for port in ports)
    if ENGINE_TABLE in chain:
        return description, REOPEN_NETWORKS
    if "firewalld" in chain:
        return (
            description,
            f"sudo firewall-cmd --permanent {firewalld} && sudo firewall-cmd --reload",
        )
    return (
        description,
        f"accept {packets} in this chain; a rule in another chain is not enough",
    )


def _firewall_suspects_advice(node: CheckTarget, report: NetworkReport, port: str) -> str:
    """Advice that names the firewalls of a node that may block ``port``; "" if it has none."""
    if not report.suspects:
        return ""
    names = ", ".join(report.suspects)
    hints = {
        "ufw": f" (sudo ufw allow {port})",
        "firewalld": f" (sudo firewall-cmd --add-port={port})",
    }
    return f"; on {node.name}, check {names}{hints.get(names, '')}"


def _clock_findings(offsets: Mapping[CheckTarget, float]) -> Iterator[CheckResult]:
    """Compare each node's clock with the median, so that one wrong clock blames no others.

    If no single clock stands out, the two that differ most are named.
    """
    ordered = sorted(offsets, key=lambda n: offsets[n])
    first = ordered[0]
    middle = ordered[len(ordered) // 2]
    last = ordered[-1]
    skew = {node: offsets[node] - offsets[middle] for node in offsets}
    skewed = (
        {n for n in offsets if abs(skew[n]) > CLOCK} if len(offsets) > 2 else set[CheckTarget]()
    )
    spread = offsets[last] - offsets[first]
    if not skewed and spread > CLOCK:
        yield CheckResult(
            f"{first.name} <-> {last.name}",
            CLOCKS,
            PROBLEM,
            f"{last.name} is {spread:.1f} s ahead of {first.name}",
            "sudo timedatectl set-ntp true on both",
        )
        return
    for node in offsets:
        if node not in skewed:
            yield CheckResult(node.name, CLOCKS)
            continue
        direction = "ahead of" if skew[node] > 0 else "behind"
        yield CheckResult(
            node.name,
            CLOCKS,
            PROBLEM,
            f"it is {abs(skew[node]):.1f} s {direction} the others",
            f"sudo timedatectl set-ntp true on {node.name}",
        )


def _pair_findings(
    first: CheckTarget, other: CheckTarget, reports: Mapping[str, NetworkReport]
) -> Iterator[CheckResult]:
    """The results for the paths between two nodes; none if neither sent a report."""
    views: list[NodePair] = []
    for prober, probed in ((first, other), (other, first)):
        report = reports.get(prober.id)
        peer = _entry_for(report, probed)
        if report is not None and peer is not None:
            views.append(NodePair(prober, probed, report, peer))
    subject = f"{first.name} <-> {other.name}"

    # Without a path the probes fail too, and their advice would send the user to a firewall.
    for view in views:
        if view.peer.obstacle:
            yield _obstacle_finding(subject, view.peer)
            return

    if control := _tried_directions(views, lambda peer: peer.control):
        yield _control_finding(subject, control)
    if overlay := _tried_directions(views, lambda peer: peer.overlay):
        # Packets in a tunnel use the tunnel's ports, so opening that of VXLAN would not help.
        if any(view.peer.tunnelled for view in overlay):
            yield _encryption_finding(subject, overlay, TUNNEL, lambda peer: peer.overlay)
        else:
            yield _vxlan_finding(subject, overlay)
    if encrypted := _tried_directions(views, lambda peer: peer.encrypted):
        yield _encryption_finding(subject, encrypted, ENCRYPTED, lambda peer: peer.encrypted)


def _tried_directions(views: Sequence[NodePair], probe: _Probe) -> list[NodePair]:
    """The pairs of nodes between which this kind of probe was sent."""
    return [view for view in views if probe(view.peer) != "untried"]


def _obstacle_finding(subject: str, peer: PeerReport) -> CheckResult:
    reason = peer.obstacle
    kind = peer.obstacle_kind or older_texts.peer_obstacle_kind(reason)
    detail = f"they do not reach each other: {reason}"
    if kind == ObstacleKind.NO_IPV4:
        return CheckResult(subject, VXLAN, PROBLEM, detail, GIVE_IPV4)
    if kind == ObstacleKind.BOTH_BEHIND_NAT:
        fix = "use constraints to keep tasks that talk to each other off one of them"
        return CheckResult(subject, TUNNEL, WARNING, detail, fix)
    fix = "install WireGuard and the current release of swarmlet there"
    return CheckResult(subject, TUNNEL, PROBLEM, detail, fix)


def _entry_for(report: NetworkReport | None, node: CheckTarget) -> PeerReport | None:
    return next((p for p in report.peers if p.node_id == node.id), None) if report else None


def _control_finding(subject: str, views: Sequence[NodePair]) -> CheckResult:
    lost = [(a, b, p) for a, b, _, p in views if p.control != "well"]
    if not lost:
        return CheckResult(subject, CONTROL)
    detail = "; ".join(f"{a.name} cannot reach {b.name} at {p.addr}" for a, b, p in lost)
    ports = sorted({p.addr.rpartition(":")[2] for _, _, p in lost})
    fix = f"allow tcp {', '.join(ports)} {_describe_pair(lost[0][0], lost[0][1])}"
    return CheckResult(subject, CONTROL, PROBLEM, detail, _address_hint(*lost[0][:2]) + fix)


def _encryption_finding(
    subject: str, views: Sequence[NodePair], check: str, probe: _Probe
) -> CheckResult:
    """Judge the pings through the encrypted tunnel between two nodes."""
    failing = [view for view in views if probe(view.peer) != "well"]
    if not failing:
        return CheckResult(subject, check, detail="large packets pass")
    a, b, report, peer = failing[0]
    if probe(peer) == "small":
        detail = "large packets do not pass, small ones do"
        fix = _mtu_advice(a, b)
    else:
        detail = f"{a.name} receives no answer"
        ports = " and ".join(map(str, report.encrypted_ports))
        fix = f"{_address_hint(a, b)}allow udp {ports} in both directions {_describe_pair(a, b)}"
        if any(view.report.suspects for view in views):
            fix += f", and udp {report.data_path_port} on their devices swlw0 and swlw1"
    return CheckResult(subject, check, PROBLEM, detail, fix)


def _vxlan_finding(subject: str, views: Sequence[NodePair]) -> CheckResult:
    """The result of the VXLAN pings between two nodes. A reply proves both directions."""
    failing = [view for view in views if view.peer.overlay != "well"]
    if not failing:
        return CheckResult(subject, VXLAN, detail=f"{min(v.report.mtu for v in views)} bytes pass")
    unknown_pairs = [(a, b) for a, b, _, peer in failing if peer.overlay == "unknown"]
    if unknown_pairs:
        a, b = unknown_pairs[0]
        return CheckResult(
            *(subject, VXLAN, PROBLEM, f"{a.name} does not know {b.name} yet"),
            f"if this does not change, {_LOG.format(a.name)}",
        )
    lost = [view for view in failing if view.peer.overlay == "none"]
    return (
        _packet_loss_finding(subject, views, lost)
        if lost
        else _mtu_finding(subject, views, failing)
    )


def _packet_loss_finding(
    subject: str, views: Sequence[NodePair], lost: Sequence[NodePair]
) -> CheckResult:
    first, other, report, _ = lost[0]
    port = report.data_path_port
    if direction := _blocked_direction(views, passing={"well", "small"}):
        sender, receiver = direction
        detail = (
            f"no packet passes from {sender.name} to {receiver.name}, only in the other direction"
        )
        path = f"from {sender.addr or sender.name} to {receiver.addr or receiver.name}"
        views = [view for view in views if view.prober == receiver]
    else:
        silent = len(views) > 1 and all(peer.heard == "none" for *_, peer in views)
        detail = "no packet passes in either direction" if silent else "no packet comes back"
        path = f"in both directions {_describe_pair(first, other)}"
    fix = f"allow udp {port} {path}: in both hosts' firewalls, and on the network between them"
    fix += "".join(
        _firewall_suspects_advice(node, node_report, f"{port}/udp")
        for node, _, node_report, _ in views
    )
    return CheckResult(subject, VXLAN, PROBLEM, detail, _address_hint(first, other) + fix)


def _address_hint(first: CheckTarget, other: CheckTarget) -> str:
    """Advice on the advertised address if only one of two nodes has a public one; else ""."""
    is_mixed = first.addr and other.addr and is_public(first.addr) != is_public(other.addr)
    return f"{GIVE_PUBLIC}; otherwise " if is_mixed else ""


def _mtu_finding(
    subject: str, views: Sequence[NodePair], failing: Sequence[NodePair]
) -> CheckResult:
    first, other, _, _ = failing[0]
    size = max(view.report.mtu for view in failing)
    direction = _blocked_direction(views, passing={"well"})
    direction_text = f" from {direction[0].name} to {direction[1].name}" if direction else ""
    return CheckResult(
        *(
            subject,
            VXLAN,
            PROBLEM,
            f"packets of {size} bytes do not pass{direction_text}, small ones do",
        ),
        _mtu_advice(first, other),
    )


def _mtu_advice(first: CheckTarget, other: CheckTarget) -> str:
    """Advice for a path between two nodes whose MTU is below that of their interfaces."""
    return (
        f"lower the MTU of their interfaces to what the path {_describe_pair(first, other)} "
        "carries, or set it for a network: swarmlet network create --opt "
        "com.docker.network.driver.mtu=BYTES"
    )


def _blocked_direction(
    views: Sequence[NodePair], *, passing: Collection[str]
) -> tuple[CheckTarget, CheckTarget] | None:
    """The sender and receiver between which probes are lost, if the other direction works."""
    open_pairs = [(b, a) for a, b, _, peer in views if peer.heard in passing]
    blocked_pairs = [(b, a) for a, b, _, peer in views if peer.heard not in {*passing, "untried"}]
    return blocked_pairs[0] if len(open_pairs) == len(blocked_pairs) == 1 else None


def _describe_pair(first: CheckTarget, other: CheckTarget) -> str:
    return f"between {first.addr or first.name} and {other.addr or other.name}"
