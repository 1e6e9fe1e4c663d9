"""Compares the addresses of a host name with those of the nodes."""

from collections.abc import Collection, Mapping, Sequence

from swarmlet.model.https.reports import NameReport, NameState
from swarmlet.model.paths import name_first, name_some


def is_localhost(host: str) -> bool:
    """Whether clients resolve a name to their own machine, without DNS (RFC 6761)."""
    return f".{host}".endswith(".localhost")


def name_report(
    host: str,
    addresses: Sequence[str] | None,
    nodes_by_address: Mapping[str, Collection[str]],
    failing_nodes: Collection[str],
) -> NameReport:
    """Where a name points. ``addresses`` is None if the lookup failed, empty if there are none."""
    if is_localhost(host):
        message = "works for clients on a node itself"
        return NameReport(NameState.LOCALHOST, "localhost", message)
    if addresses is None:
        return NameReport(NameState.UNKNOWN, "unknown", "could not be looked up on this manager")
    if not addresses:
        message = "has no address in DNS; add an A or AAAA record with the address of a node"
        return NameReport(NameState.MISSING, "no address", message)
    nodes = {name for address in addresses for name in nodes_by_address.get(address, ())}
    others = [address for address in addresses if address not in nodes_by_address]
    summary = name_first([*sorted(nodes), *others])
    # Nodes behind one router share an address, and any of them may get its requests.
    owners = (nodes_by_address.get(address, ()) for address in addresses)
    dead = [names for names in owners if names and all(name in failing_nodes for name in names)]
    failing = sorted({name for names in dead for name in names})
    if failing:
        state = NameState.WRONG_NODE
        message = f"points to {summary}, but no proxy runs on {name_some(failing)}"
    elif others:
        state = NameState.ELSEWHERE
        message = (
            f"points to {summary}; no node has the address {name_first(others)}, so it works only "
            "if a router, a load balancer or a CDN forwards it to the nodes"
        )
    else:
        state = NameState.NODES
        message = f"points to {summary}"
    is_unreachable = len(dead) == len(addresses)
    return NameReport(state, summary, message, tuple(addresses), tuple(failing), is_unreachable)
