"""Works out which web sites become unreachable while one node is out of service."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from swarmlet.features.https.status.core.survey import RouteSurvey
from swarmlet.model.https.reports import NameState
from swarmlet.model.https.settings import DEFAULT_NOTICE, HEALTH_PATH, NOTICE
from swarmlet.model.node_reports import NodeVisitors
from swarmlet.model.objects import Node
from swarmlet.model.paths import name_first
from swarmlet.runtime.clock import SECOND
from swarmlet.state.store import StoreView

_NO_HEALTHY_NODE: Final = "no other node passes the health path, so even a drain keeps visitors out"


def node_visitors(view: StoreView, survey: RouteSurvey, node: Node) -> NodeVisitors:
    """The sites that a node's absence would or might interrupt.

    The result also has the time that load balancers still need to turn away.
    """
    name = node.display_name
    is_only_proxy = survey.running == [name]
    is_last_healthy = [i for i, health in survey.health.items() if not health.fails] == [node.id]
    seconds = notice_left(view, survey, node)
    # A name that still points here when the notice is over does not follow the health path.
    may_follow = survey.is_health_watched and (seconds > 0 or not node.is_drained)
    interrupted = defaultdict[str, list[str]](list)
    doubted = defaultdict[str, list[str]](list)
    for host in sorted(view.routes.hosts()):
        report = survey.name_report(host, without=name)
        if report.state in {NameState.LOCALHOST, NameState.MISSING}:
            continue
        if name in report.failing_nodes and report.is_unreachable:
            interrupted[f"DNS leads visitors only to {name}"].append(host)
        elif is_last_healthy and survey.is_watched(node) and survey.has_foreign_address(host):
            interrupted[_NO_HEALTHY_NODE].append(host)
        elif is_only_proxy:
            interrupted["no other node serves routes"].append(host)
        elif name in report.failing_nodes and may_follow:
            doubt = f"DNS leads some visitors to {name}, unless it follows the health path"
            doubted[doubt].append(host)
        elif name in report.failing_nodes:
            interrupted[f"DNS leads some visitors to {name}"].append(host)
        elif name not in survey.running:
            continue
        elif report.state is NameState.UNKNOWN:
            doubted["the lookup in DNS failed"].append(host)
        elif survey.has_foreign_address(host) and not survey.is_watched(node):
            doubt = (
                f"a router, load balancer or CDN may lead visitors to {name}, "
                f"and none checks {HEALTH_PATH} there"
            )
            doubted[doubt].append(host)
    return NodeVisitors(
        interrupted=_lines(interrupted.items()),
        doubted=_lines(doubted.items()),
        notice_left=seconds,
    )


def _lines(hosts_by_reason: Iterable[tuple[str, list[str]]]) -> tuple[str, ...]:
    return tuple(f"{name_first(hosts)}: {reason}" for reason, hosts in hosts_by_reason)


def notice_left(view: StoreView, survey: RouteSurvey, node: Node) -> float:
    """The seconds that load balancers still get to notice a node's drain, or its return."""
    # Any node's watcher counts: a node that has just booted may not have been checked yet.
    if not survey.is_health_watched or node.display_name in survey.failing:
        return 0.0
    if all(r.node in survey.failing for r in survey.nodes if r.node != node.display_name):
        return 0.0  # visitors have nowhere to go, so a wait would only prolong the outage
    notice = NOTICE.get(view.cluster_labels, DEFAULT_NOTICE) / SECOND
    health = survey.health.get(node.id)
    if health is None or health.fails != node.is_drained:  # the change is still on its way
        return notice
    return max(notice - health.age, 0.0)
