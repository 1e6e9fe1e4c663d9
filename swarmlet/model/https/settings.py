"""The cluster's settings for the HTTP proxy: its nodes and the proxies in front of it."""

import re
from collections.abc import Mapping
from typing import Final

from swarmlet.model.constraints import constraint_problems, node_matches
from swarmlet.model.https.headers import parse_header_names
from swarmlet.model.labels import Label, LabelGroup, Place, never
from swarmlet.model.networks import parse_ranges
from swarmlet.model.objects import Node
from swarmlet.model.quantities import parse_duration, quote_input
from swarmlet.runtime.clock import SECOND

#: Every proxy answers this path, under any host name: with 503 if its node is about to go away.
HEALTH_PATH: Final = "/.well-known/swarmlet/health"

#: Hetzner's load balancers need up to 45 s by default: three checks, 15 s apart.
DEFAULT_NOTICE: Final = 60 * SECOND
#: systemd ends a shutdown after 30 minutes, and the tasks have yet to stop.
_LONGEST_NOTICE: Final = 15 * 60 * SECOND


def _parse_notice(text: str) -> int:
    notice = parse_duration(text)
    if notice > _LONGEST_NOTICE:
        raise ValueError(f"at most 15m is wanted, not {quote_input(text)}")
    return notice


def _parse_constraints(text: str) -> tuple[str, ...]:
    if text.strip() == "all":
        return ()
    expressions = tuple(part.strip() for part in text.split(","))
    if constraint_problems(expressions):
        raise ValueError(
            "all, or constraints such as node.labels.edge==true are wanted, "
            f"not {quote_input(text)}"
        )
    return expressions


def is_trustable_header(name: str) -> bool:
    """Whether a header may be passed on unchanged from a trusted proxy.

    That holds for ``X-Forwarded-*``, except ``-For`` and ``-Proto``, which the nodes write
    themselves.
    """
    return re.fullmatch("x-forwarded-(?!(for|proto)$)[a-z0-9_-]+", name) is not None


def _parse_trusted_headers(text: str) -> tuple[str, ...]:
    names = parse_header_names(text)
    if names == ("none",):
        return ()
    for name in names:
        if not is_trustable_header(name):
            raise ValueError(
                "none, or X-Forwarded-… headers other than -For and -Proto are wanted, such as "
                f"X-Forwarded-Host, not {quote_input(name)}"
            )
    return names


NODES: Final = Label(
    "swarmlet.http.nodes",
    _parse_constraints,
    "--http-nodes",
    "CONSTRAINT,...",
    "Nodes that serve HTTP routes, such as node.labels.edge==true (default: all).",
    places=(Place.CLUSTER,),
    since="0.3",
)
TRUSTED_PROXIES: Final = Label(
    "swarmlet.http.trusted-proxies",
    parse_ranges,
    "--http-trusted-proxies",
    "RANGE,...",
    "HTTP proxies in front of the nodes whose X-Forwarded-For is kept; never a TCP load balancer.",
    places=(Place.CLUSTER,),
    since="0.3",
)
TRUSTED_HEADERS: Final = Label(
    "swarmlet.http.trusted-headers",
    _parse_trusted_headers,
    "--http-trusted-headers",
    "NAME,...",
    "Further X-Forwarded-… headers that the trusted proxies always set (default: none).",
    places=(Place.CLUSTER,),
    is_list=True,
    since="0.5",
    needs_upgrade=never,
)
PROXY_PROTOCOL: Final = Label(
    "swarmlet.http.proxy-protocol",
    parse_ranges,
    "--http-proxy-protocol",
    "RANGE,...",
    "TCP load balancers that name each client by the PROXY protocol.",
    places=(Place.CLUSTER,),
    since="0.4",
)
NOTICE: Final = Label(
    "swarmlet.http.notice",
    _parse_notice,
    "--http-notice",
    "TIME",
    "How long a node keeps serving after its health path begins to fail, if something checks that "
    "path (default: 60s).",
    places=(Place.CLUSTER,),
    since="0.5",
)

GROUP: Final = LabelGroup((NODES, TRUSTED_PROXIES, TRUSTED_HEADERS, PROXY_PROTOCOL, NOTICE))


def runs_proxy(cluster_labels: Mapping[str, str], node: Node) -> bool:
    """Whether a node is selected to serve the cluster's HTTP routes, and so gets their keys."""
    return node_matches(NODES.get(cluster_labels, ()), node)
