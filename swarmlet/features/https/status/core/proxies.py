"""The check of one node's proxy, and the verdict that follows from it."""

import re
from collections.abc import Mapping
from typing import Final

from swarmlet.features.https.proxy.core.messages import ProxyCheck
from swarmlet.host.core.checks import opening_advice
from swarmlet.model.https.reports import NodeProxyReport, ProxyState
from swarmlet.model.https.routes import PROXY_PORTS
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.objects import Node, NodeState

_TOO_OLD: Final = re.compile(r"1\.|2\.[0-3]\b")


def node_report(
    node: Node, cluster_labels: Mapping[str, str], check: ProxyCheck | str
) -> NodeProxyReport:
    """The report about a node's proxy. ``check`` is the node's check, or the error of the call."""
    name = node.display_name
    if not runs_proxy(cluster_labels, node):
        return NodeProxyReport(name, ProxyState.EXCLUDED)
    if node.status.state is NodeState.DOWN:
        return NodeProxyReport(name, ProxyState.DOWN)
    if node.is_older:
        problem = "it runs an older swarmlet"
        advice = "upgrade swarmlet there"
        return NodeProxyReport(name, ProxyState.FAILED, problem=problem, advice=advice)
    if isinstance(check, str):
        return NodeProxyReport(name, ProxyState.UNKNOWN, problem=check)
    return check_report(name, check)


def check_report(name: str, check: ProxyCheck) -> NodeProxyReport:
    version = check.status.version
    problem = check.status.problem
    if not version:
        if _TOO_OLD.match(check.installed):
            problem = f"its HAProxy is version {check.installed}; routes need 2.4 or later"
        state = ProxyState.FAILED if problem else ProxyState.STARTING
        return NodeProxyReport(name, state, problem=problem)
    if check.closed_by:
        chains = ", ".join(sorted(set(check.closed_by.values())))
        ports = [f"{port}/tcp" for port in sorted(check.closed_by)]
        problem = f"clients of {' and '.join(ports)} are refused by {chains}"
        advice = opening_advice(", ".join((chains, *check.suspects)), ports)
        state = ProxyState.FAILED if len(ports) == len(PROXY_PORTS) else ProxyState.RUNNING
        return NodeProxyReport(name, state, version, problem, advice)
    if check.suspects and not problem:
        names = ", ".join(check.suspects)
        ports = [f"{port}/tcp" for port in PROXY_PORTS]
        hint = f"{names} may refuse clients of {' and '.join(ports)}"
        advice = opening_advice(names, ports)
        return NodeProxyReport(name, ProxyState.RUNNING, version, advice=advice, hint=hint)
    return NodeProxyReport(name, ProxyState.RUNNING, version, problem)
