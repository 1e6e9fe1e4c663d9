"""``GET /swarmlet/audit``: the entries of all nodes as JSON lines, in the order of time.

The last line is ``{"Missing": […]}``, the nodes whose entries are not complete.
"""

import heapq
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

import msgspec
import trio

from swarmlet.api.core import filters
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes.events import parse_time
from swarmlet.api.routing import routes, typed_route
from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.features.audit.node import READ_AUDIT_LOG, AuditPage, AuditReader
from swarmlet.features.base import Feature
from swarmlet.model.api.audit import READ_AUDIT, AuditEnd, AuditLine, AuditSelection, UnreadNode
from swarmlet.model.objects import Node
from swarmlet.model.quantities import quote_input
from swarmlet.obs.audit_entry import AuditEntry, AuditQuery, AuditResult
from swarmlet.rpc.channel import Channel
from swarmlet.rpc.nodes import NodeCalls, failure_reason, for_each_node
from swarmlet.runtime.clock import SECOND
from swarmlet.state import lookup

#: The most entries that ``last`` may select: they are held in memory.
MAX_LAST: Final = 10_000

# Timeouts in seconds for a connection to a node, and for each page. The first needs a search.
_CONNECT_TIMEOUT: Final = 5.0
_PAGE_TIMEOUT: Final = 30.0

_FILTERS: Final = frozenset({"client", "stack", "object", "action", "result", "node"})

_LINES_PER_CHUNK: Final = 200


class _NodeEntries:
    """The stream of one node's entries. ``error`` is why it ended early."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.error = ""
        self._channel: Channel[AuditPage] | None = None
        self.page = deque[AuditEntry]()

    async def open(self, nodes: NodeCalls, query: AuditQuery, streams: AsyncExitStack) -> None:
        try:
            with trio.fail_after(_CONNECT_TIMEOUT):
                stream = await nodes.open(self.node.id, READ_AUDIT_LOG, query)
        except (SwarmletError, trio.TooSlowError) as exc:
            self.error = failure_reason(exc)
            return
        streams.push_async_callback(trio.aclose_forcefully, stream)
        self._channel = Channel(stream, AuditPage, peer=self.node.hostname)
        await self.receive_page()

    async def receive_page(self) -> None:
        assert self._channel is not None
        try:
            with trio.fail_after(_PAGE_TIMEOUT):
                page = await self._channel.receive()
        except (SwarmletError, trio.TooSlowError) as exc:
            page = AuditPage(error=failure_reason(exc))
        self.page.extend(page.entries)
        self.error = page.error


async def read_audit_log(call: ApiCall, selection: AuditSelection) -> ApiResponse:
    """Stream the entries that ``filters``, ``since``, ``until`` and ``last`` select."""
    criteria = filters.parse_filters(selection.filters, _FILTERS)
    query = _parse_query(selection, criteria)
    view = await fresh_view(call)
    nodes = {
        node.id: node for node in (lookup.find_node(view, ref) for ref in criteria.get("node", ()))
    }
    sources = [_NodeEntries(node) for node in nodes.values() or view.nodes()]
    return ApiResponse(
        headers=[(b"Content-Type", b"application/x-ndjson")],
        stream=lambda: _send(call, query, sources),
    )


def _parse_query(selection: AuditSelection, criteria: filters.Filters) -> AuditQuery:
    last = selection.last
    if not (last.isascii() and last.isdigit() and len(last) < 9 and int(last) <= MAX_LAST):
        raise InvalidInput(f"last is {quote_input(last)}: a number up to {MAX_LAST} is needed")
    for result in criteria.get("result", ()):
        if result not in AuditResult.__members__.values():
            known = ", ".join(AuditResult)
            raise InvalidInput(f"unknown result {quote_input(result)}; known are {known}")
    until = selection.until
    return AuditQuery(
        clients=criteria.get("client", ()),
        stacks=criteria.get("stack", ()),
        objects=criteria.get("object", ()),
        actions=criteria.get("action", ()),
        results=tuple(map(AuditResult, criteria.get("result", ()))),
        since=parse_time(selection.since) / SECOND,
        until=parse_time(until) / SECOND if until else float("inf"),
        last=int(last),
    )


async def _send(call: ApiCall, query: AuditQuery, sources: Sequence[_NodeEntries]) -> None:
    lines = deque[bytes](maxlen=query.last or None)
    async with AsyncExitStack() as streams:
        nodes = call.backend.nodes()
        await for_each_node(sources, lambda source: source.open(nodes, query, streams))
        heads = sorted((s.page[0].time, n) for n, s in enumerate(sources) if s.page)  # for heapq
        while heads:
            source = sources[number := heapq.heappop(heads)[1]]
            lines.append(_to_line(source.page.popleft(), source.node))
            if not query.last and len(lines) >= _LINES_PER_CHUNK:
                await call.exchange.send(b"".join(lines))
                lines.clear()
            if not source.page:
                await source.receive_page()
            if source.page:
                heapq.heappush(heads, (source.page[0].time, number))
    missing = tuple(
        UnreadNode(source.node.hostname, source.node.id, source.error)
        for source in sources
        if source.error
    )
    end = msgspec.json.encode(AuditEnd(missing=missing))
    await call.exchange.send(b"".join([*lines, end, b"\n"]))


def _to_line(entry: AuditEntry, node: Node) -> bytes:
    """An entry with its node, and with all fields, also empty ones."""
    fields = msgspec.to_builtins(msgspec.structs.asdict(entry))
    return msgspec.json.encode(AuditLine(**fields, node=node.hostname, node_id=node.id)) + b"\n"


ROUTES: Final = routes(typed_route(READ_AUDIT, read_audit_log))

AUDIT: Final = Feature(routes=ROUTES, parts=(AuditReader,))
