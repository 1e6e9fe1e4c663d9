"""Gives a manager this node's audit entries, and the last uses of clients' certificates."""

from collections.abc import Iterable
from functools import partial
from typing import Final

import msgspec
import trio

from swarmlet.api.access.clients import LAST_USES
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.obs.audit_entry import AuditEntry, AuditQuery
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.core.frames import encode_frame
from swarmlet.rpc.listener import RemoteNode
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.rpc.tls_stream import TlsStream
from swarmlet.runtime.pacing import compute

#: Entries in one page. The manager holds a page of each node.
PAGE_ENTRIES: Final = 200

FAILING: Final = Metric("swarmlet_audit_log_failing", "1 while the audit log cannot be written.")


class AuditPage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A page of audit entries. The last page is empty; its ``error`` is why any are missing."""

    entries: list[AuditEntry] = []
    error: str = ""


#: A stream of pages, in the order of time.
READ_AUDIT_LOG: Final = NodeMethod[AuditQuery, None]("audit-log", AuditQuery)


class AuditReader(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._log = context.audit_log
        self._search_lock = trio.Lock()  # a search needs some megabytes
        context.nodes.handle_stream(READ_AUDIT_LOG, self._serve)
        context.nodes.handle(LAST_USES, self._last_uses)

    async def _last_uses(self, serials: frozenset[str], _caller: str) -> dict[str, int]:
        return self._log.last_uses(serials)

    async def metrics(self) -> Iterable[MetricSample]:
        """Whether the log can be written."""
        return [MetricSample(FAILING, bool(self._log.failure))]

    async def _serve(self, query: AuditQuery, caller: RemoteNode, stream: TlsStream) -> None:
        stream.allow_stalls()

        async def send(page: AuditPage) -> None:
            with stream_errors(caller.host):  # no timeout: the user may be paging
                await stream.send_all(encode_frame(msgspec.msgpack.encode(page)))

        try:
            with self._log.snapshot() as snapshot:
                async with self._search_lock:
                    positions = await compute(partial(snapshot.find, query), is_long=True)
                for start in range(0, len(positions), PAGE_ENTRIES):
                    page = map(snapshot.read, positions[start : start + PAGE_ENTRIES])
                    await send(AuditPage(entries=await trio.to_thread.run_sync(list, page)))
            error = self._log.failure and f"cannot write its log: {self._log.failure}"
        except OSError as exc:
            error = f"cannot read its log: {exc.strerror}"
        await send(AuditPage(error=error))
