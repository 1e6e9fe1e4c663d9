"""The texts of ``network why``, and those of ``service why`` about refused connections."""

import ipaddress
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.control import allowed_clients
from swarmlet.control.access.client_rights import FOREIGN_SERVICE, is_hidden_from
from swarmlet.control.network_policies.entrances import (
    Entrance,
    EntryPlace,
    entrances_of,
    node_at,
    obstacle,
    port_text,
)
from swarmlet.control.network_policies.records import gaps, policy_of
from swarmlet.errors import InvalidInput, NotAllowed
from swarmlet.model.forwarding import RefusalCount
from swarmlet.model.https.options import ALLOW
from swarmlet.model.network_policies.decision import (
    NODE,
    Party,
    PartyKind,
    PolicyCheck,
    PolicySide,
    PolicyVerdict,
    decide,
)
from swarmlet.model.network_policies.labels import METADATA_RANGES, MODE, PolicyPeer, PolicyRule
from swarmlet.model.networks import NODE_POOL
from swarmlet.model.objects import Node, NodeState, Service
from swarmlet.model.paths import name_some
from swarmlet.model.publish_addresses import publish_addresses
from swarmlet.state.access import enforced_spec
from swarmlet.state.store import StoreView

#: A service or a node; or an address, ``nodes`` or ``metadata``.
ConnectionEnd = Service | Node | str

#: The most peers that ``service why`` lists for one side of a policy.
_LISTED: Final = 5

#: Stands for the address of a container on the engine's default bridge.
_ON_DEFAULT_BRIDGE: Final = "172.17.0.2"


class ConnectionReport(NamedTuple):
    """Whether a connection is allowed: in one line, and with a line for each reason."""

    allowed: bool
    summary: str
    reasons: list[str]


def explain(
    view: StoreView,
    visible: StoreView,
    source: ConnectionEnd,
    target: ConnectionEnd,
    port: tuple[str, int] | None,
) -> ConnectionReport:
    """Explain the connections to a port, or to any port. ``visible`` is the caller's view.

    Only rules that cover the other end are quoted, so no third service is named. Raises
    InvalidInput for an address inside an overlay network.
    """
    if not isinstance(source, Service):
        client = _as_party(view, source)
        is_on_host = isinstance(target, Service) and target.spec.is_in_host_network
        if client is not NODE and not is_on_host:
            return _explain_from_outside(view, visible, client, target, port)
        if not isinstance(target, Service):
            raise InvalidInput("name a service as one of the two ends, or a client from outside")
    found = _find_publisher(view, target, port) if port and isinstance(source, Service) else None
    if not (port and found):
        return _explain_ends(view, visible, source, target, port)
    service, target_port = found
    report = _explain_ends(view, visible, source, service, (port[0], target_port))
    reasons = [f"{FOREIGN_SERVICE} publishes this port"]
    if visible.service(service.id):
        reasons = [f"this port leads to {_end_name(service)}'s port {target_port}", *report.reasons]
    where = f" at port {port_text(*port)}"
    return _connection_report(source, target, where, reasons, allowed=report.allowed)


def _explain_ends(
    view: StoreView,
    visible: StoreView,
    source: ConnectionEnd,
    target: ConnectionEnd,
    port: tuple[str, int] | None,
) -> ConnectionReport:
    """Explain a connection. It needs both a way through the networks and the policies' consent."""
    client = _as_party(view, source)
    server = _as_party(view, target)
    where = f" at port {port_text(*port)}" if port else ""
    if dead_end := _dead_end(view, source, target):
        # No policy is quoted: it would suggest that another rule could open the way.
        return _connection_report(source, target, where, [dead_end], allowed=False)

    reasons: list[str] = []
    if client.kind is PartyKind.CONTAINER and not _network_ids(source):
        # Nodes know a service's tasks by their overlay addresses, so a rule with its name does
        # not let this one in.
        client = Party(PartyKind.ADDRESS, _ON_DEFAULT_BRIDGE)
        reasons.append(f"{_end_name(source)} is in no overlay network: it is a client from outside")
    verdict = decide(client, server)
    ports = [port] if port else _candidate_ports(verdict.checks)
    open_ports = [candidate for candidate in ports if verdict.allows(*candidate)]
    is_allowed = bool(open_ports)
    reasons += (_describe_check(check, source, target, port) for check in verdict.checks)
    if not verdict.checks:
        reasons.append("no policy limits these connections")
    if client is NODE:
        reasons.append("programs of the nodes may always connect")
    elif server is NODE and isinstance(target, Service):
        reasons.append(f"{_end_name(target)} is in the network host: its nodes' firewalls decide")

    # A policy opens no way by itself. Without this, two services without a policy would seem to
    # reach each other although they are in different networks.
    is_direct = NODE in (client, server) or _network_ids(source) & _network_ids(target)
    if is_allowed and isinstance(target, Service) and not is_direct:
        is_allowed = _has_entrance(view, target, port, verdict)
        way = "only a published port or a route" if is_allowed else "no published port or route"
        reasons.append(
            f"{_end_name(source)} and {_end_name(target)} share no network; {way} leads there"
        )

    # A refusal is not certain where a policy is not enforced yet. These lines name nodes and count
    # tasks, so they come from the caller's own view.
    for end in (source, target):
        if isinstance(end, Service):
            reasons += gaps(visible, end)
    if is_allowed and not port and len(open_ports) < len(ports):
        where = " at some ports"
    return _connection_report(source, target, where, reasons, allowed=is_allowed)


def _has_entrance(
    view: StoreView,
    target: Service,
    port: tuple[str, int] | None,
    verdict: PolicyVerdict,
) -> bool:
    """Whether a published port or a route leads to a port of ``target`` that the policies allow."""
    for entrance in entrances_of(view, target):
        is_asked_for = port is None or port == entrance.target
        if is_asked_for and verdict.allows(*entrance.target):
            return True
    return False


def _connection_report(
    source: ConnectionEnd, target: ConnectionEnd, where: str, reasons: list[str], *, allowed: bool
) -> ConnectionReport:
    verb = "may" if allowed else "may not"
    summary = f"{_end_name(source)} {verb} reach {_end_name(target)}{where}"
    return ConnectionReport(allowed, summary, list(dict.fromkeys(reasons)))


def _find_publisher(
    view: StoreView, end: ConnectionEnd, port: tuple[str, int]
) -> tuple[Service, int] | None:
    """The service that publishes this ingress port, and its target port, if ``end`` is a node."""
    is_node = node_at(view, end) if isinstance(end, str) else isinstance(end, Node)
    if not is_node:
        return None
    matches = (
        (service, p.target_port)
        for service in view.services()
        for p in service.ports
        if p.publish_mode != "host" and p.key == port
    )
    return next(matches, None)


def _end_name(end: ConnectionEnd) -> str:
    if isinstance(end, Node):
        return end.display_name
    return end if isinstance(end, str) else end.spec.name


def _as_party(view: StoreView, end: ConnectionEnd) -> Party:
    if isinstance(end, Service):
        if end.spec.is_in_host_network:
            return NODE
        return Party(
            PartyKind.CONTAINER, end.spec.name, policy_of(view, enforced_spec(view, end).labels)
        )
    if end == PolicyPeer.METADATA:
        return Party(PartyKind.ADDRESS, METADATA_RANGES[0].partition("/")[0])
    if isinstance(end, Node) or end == PolicyPeer.NODES:
        return NODE
    if node_at(view, end) or _is_in(end, NODE_POOL):
        return NODE
    if any(_is_in(end, network.subnet) for network in view.networks()):
        raise InvalidInput(f"{end} is an address of an overlay network; name its service")
    return Party(PartyKind.ADDRESS, end)


def _is_in(address: str, subnet: str) -> bool:
    return ipaddress.ip_address(address) in ipaddress.ip_network(subnet)


def _candidate_ports(checks: Sequence[PolicyCheck]) -> list[tuple[str, int]]:
    """The ports worth testing: one that no rule lists, and the first of each rule's range."""
    return [("", 0), *((r.protocol, r.first_port) for c in checks for r in c.rules if r.protocol)]


def _describe_check(
    check: PolicyCheck, source: ConnectionEnd, target: ConnectionEnd, port: tuple[str, int] | None
) -> str:
    owner, other = (target, source) if check.side is PolicySide.FROM else (source, target)
    label = f"swarmlet.policy.{check.side} of {_end_name(owner)}"
    if check.side is PolicySide.HOST:
        return f"{label} is closed"
    allowing: Sequence[PolicyRule | None] = [check.allowing(*port)] if port else check.rules
    if any(allowing):
        return f"{label} allows it by the rule {', '.join(map(str, allowing))}"
    missing = f"allows only {', '.join(map(str, check.rules))}" if check.rules else ""
    suffix = "" if check.is_enforced else ", but the policy only counts"
    return f"{label} {missing or f'has no rule for {_end_name(other)}'}{suffix}"


def _network_ids(end: ConnectionEnd) -> set[str]:
    return {a.network_id for a in end.attachments} if isinstance(end, Service) else set()


def _dead_end(view: StoreView, source: ConnectionEnd, target: ConnectionEnd) -> str:
    """Why their networks keep source and target apart, regardless of any policy; or ""."""
    for end in (source, target):
        if isinstance(end, Service) and any(
            n.target == "none" for n in end.spec.effective_networks
        ):
            return f"{_end_name(end)} has no network"
    own = _network_ids(source)
    is_isolated = own and all(n.spec.internal for n in filter(None, map(view.network, own)))
    if is_isolated and own.isdisjoint(_network_ids(target)):
        return f"{_end_name(source)} is in internal networks only, which have no way out"
    return ""


# --- clients from outside -----------------------------------------------------------------------


def _with_guards(entrance: Entrance) -> str:
    """Describe a published port or a route, with the access checks that a client must pass."""
    guards = entrance.route.guards if entrance.route else {}
    # The list of allowed clients has been judged already, by the client's address.
    unjudged = [name for name in guards if name != ALLOW.name]
    if not unjudged:
        return entrance.description
    return f"{entrance.description}, guarded by {' and '.join(unjudged)}"


def _explain_from_outside(
    view: StoreView,
    visible: StoreView,
    client: Party,
    target: ConnectionEnd,
    port: tuple[str, int] | None,
) -> ConnectionReport:
    """Report whether an outside client reaches a service, by a published port or a route."""
    where = f" at port {port_text(*port)}" if port else ""
    if dead_end := _dead_end(view, client.name, target):
        return _connection_report(client.name, target, where, [dead_end], allowed=False)
    if isinstance(target, Service):
        at = EntryPlace()
        entrances = _entrances_to_service(view, target, port)
    else:
        at = _destination(view, visible, target)
        entrances = _entrances_at_nodes(view, visible, port)
    if not entrances:
        return _without_entrance(view, client, target, port)
    reasons: list[str] = []
    is_allowed = False
    for entrance in entrances:
        if reason := obstacle(view, entrance, client.name, at):
            reasons.append(f"{entrance.description}, but {reason}")
            continue
        service = entrance.service
        reasons.append(_with_guards(entrance))
        verdict = decide(client, _as_party(view, service))
        is_allowed |= verdict.allows(*entrance.target)  # one open entrance is enough
        for check in verdict.checks:
            reasons.append(_describe_check(check, client.name, service, entrance.target))
        reasons += gaps(visible, service)
    # A refusal is not certain while a node ignores the list of allowed clients.
    specs = {entrance.service.id: entrance.service.spec for entrance in entrances}
    for spec in specs.values():
        reasons += allowed_clients.warnings(visible, spec)
    if is_allowed and not port:
        where = " at some ports"
    return _connection_report(client.name, target, where, reasons, allowed=is_allowed)


def _entrances_to_service(
    view: StoreView, service: Service, port: tuple[str, int] | None
) -> list[Entrance]:
    """A service's published ports and routes that use ``port``; all of them if it is None.

    ``port`` may be the tasks' port, as in policies, or the one that clients connect to.
    """
    entrances = entrances_of(view, service)
    return [each for each in entrances if port is None or port in (each.target, *each.outer)]


def _entrances_at_nodes(
    view: StoreView, visible: StoreView, port: tuple[str, int] | None
) -> list[Entrance]:
    """The published ports and routes at the nodes' ``port``, only of the caller's own services.

    An answer for another service would reveal which clients it admits.
    """
    services = sorted(view.services(), key=_end_name)
    entrances = (each for service in services for each in entrances_of(view, service))
    found = [each for each in entrances if port is None or port in each.outer]
    own = [each for each in found if visible.service(each.service.id)]
    if found and not own:
        raise NotAllowed(f"only {FOREIGN_SERVICE} is reached there; name one of your services")
    return own


def _destination(view: StoreView, visible: StoreView, end: Node | str) -> EntryPlace:
    if isinstance(end, Node):
        return EntryPlace(end)
    if end == PolicyPeer.NODES:
        return EntryPlace()
    node = node_at(view, end)
    holders = [n for n in view.nodes() if n.description and end in n.description.addresses]
    if node is None and holders:  # a public address, or a floating one, which any holder may get
        return EntryPlace(holders[0] if len(holders) == 1 else None, end)
    published_at = (
        publish_addresses(s.spec.labels, p.key) for s in visible.services() for p in s.ports
    )
    if node is None and not any(end in addresses for addresses in published_at):
        raise InvalidInput(
            f"the cluster does not know {end} as an address of a node",
            advice="name a node or a service as the server, or write nodes for any node",
        )
    return EntryPlace(node, end)


def _without_entrance(
    view: StoreView, client: Party, target: ConnectionEnd, port: tuple[str, int] | None
) -> ConnectionReport:
    where = f" at port {port_text(*port)}" if port else ""
    reasons = ["no published port or route leads there"]
    if isinstance(target, Service):
        checks = decide(client, _as_party(view, target)).checks
        reasons += (_describe_check(check, client.name, target, port) for check in checks)
    else:
        where += " through swarmlet"
        reasons.append("for its own programs and the network host, a node's firewall decides")
    return _connection_report(client.name, target, where, reasons, allowed=False)


# --- refusals -----------------------------------------------------------------------------------


def refusal_notes(
    view: StoreView, service: Service, counts: Mapping[str, Sequence[RefusalCount]]
) -> Iterator[str]:
    """The lines about a policy's refusals, from the counts of each node that has answered."""
    only_counts = MODE.read(service.spec.labels) == "count"
    totals = {side: Counter[str]() for side in PolicySide}
    for node_counts in counts.values():
        for count in node_counts:
            totals[PolicySide(count.side)][_peer_text(view, service, count)] += count.count
    for side, peers in totals.items():
        if peers.total():
            # A closed host is enforced in the mode "count" too.
            is_enforced = not only_counts or side is PolicySide.HOST
            yield _refusal_line(side, peers, is_enforced=is_enforced)

    # Users take "no refusal" as leave to enforce a policy. So it is said only if every node that
    # is up has answered.
    up = (node for node in view.nodes() if node.status.state is not NodeState.DOWN)
    if silent := [node.display_name for node in up if node.id not in counts]:
        yield f"the refusals on {name_some(silent)} are not known"
    elif not any(peers.total() for peers in totals.values()):
        yield "no refusal is counted"


def _refusal_line(side: PolicySide, peers: Counter[str], *, is_enforced: bool) -> str:
    """Summarize the connections that a policy has refused in one direction.

    The line names the most frequent peers. In ``peers``, "" stands for an unknown one.
    """
    verb = "refused" if is_enforced else "would have refused"
    way = "incoming" if side is PolicySide.FROM else "outgoing"
    noun = "attempt" if peers.total() == 1 else "attempts"
    line = f"{verb} {peers.total()} {way} {noun}"
    known = [f"{peer} ({count})" for peer, count in peers.most_common() if peer and count]
    listed = known[:_LISTED]
    if not listed:
        return line
    if len(listed) < len(peers):
        listed.append("...")
    return f"{line}: {', '.join(listed)}"


def _peer_text(view: StoreView, service: Service, count: RefusalCount) -> str:
    other = view.service(count.peer)
    name = other.spec.name if other else count.peer
    if view.container(count.peer):
        name = "a plain container"
    elif is_hidden_from(view, service, other):
        name = FOREIGN_SERVICE
    return f"{name} at {count.port}" if name and count.port else name
