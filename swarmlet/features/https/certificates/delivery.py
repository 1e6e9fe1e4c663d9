"""Brings the served certificates from the leader to the nodes that run the proxy.

A request names all certificates by their digests, and carries only those that the node may lack.
The node replies with the names that it does lack, as after a restart of its daemon.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.features.https.certificates.node import DELIVER, NO_ORDER, DeliverCertificates
from swarmlet.features.https.certificates.rows import CertificateRows
from swarmlet.model import capabilities
from swarmlet.model.https.settings import runs_proxy
from swarmlet.model.since import is_too_old
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.lookup import node_name

#: In seconds: the timeout of one delivery, the longest pause after a failed one, and the time
#: between two deliveries of the same certificates, which repair what a former leader overwrote.
TIMEOUT: Final = 60.0
MAX_PAUSE: Final = 5.0
REPEAT_AFTER: Final = 300.0
#: Seconds for which orders wait for a proxy that does not confirm its certificates.
PATIENCE = 15.0
#: The most bytes of keys and chains in one request.
MAX_REQUEST: Final = 4 << 20


class _Recipient:
    """The delivery state of one node. Without a proxy it gets no certificates, and deletes keys."""

    def __init__(self, *, is_proxy: bool) -> None:
        self.is_proxy = is_proxy
        self.scope = trio.CancelScope()
        self.changed = Wakeup()
        #: The digests that the node confirmed last; None before the first confirmation.
        self.confirmed: dict[str, str] | None = None
        #: Since when the node has lacked a certificate, and why its last delivery failed.
        self.behind_since = trio.current_time()
        self.error = ""
        self.deliveries = Setbacks()


class CertificateCourier:
    """Keeps the certificates of each live proxy node current, each in a task of its own."""

    def __init__(
        self, rows: CertificateRows, nodes: NodeCalls, format_of: Callable[[str], int]
    ) -> None:
        self.changed = Wakeup()
        #: Called after each attempt to deliver.
        self.on_progress: Callable[[], None] = lambda: None
        self._rows = rows
        self._nodes = nodes
        self._format_of = format_of
        self._digests: dict[str, str] = {}
        self._pems: dict[str, str] = {}
        #: The names for which an order is due, each with the certificate that it is to replace.
        self._due: dict[str, str] = {}
        self._recipients: dict[str, _Recipient] = {}

    def is_answered(self, host: str) -> bool:
        """Ask the proxies to answer a name's challenges. True once all working ones do."""
        if self._digests.get(host, NO_ORDER).endswith(NO_ORDER):
            self._due[host] = self._digests.get(host, "").removesuffix(NO_ORDER)
            self.changed.set()
            return False
        recipients = [r for r in self._recipients.values() if r.is_proxy]
        lacking = [
            r for r in recipients if (r.confirmed or {}).get(host, NO_ORDER).endswith(NO_ORDER)
        ]
        deadline = trio.current_time() - PATIENCE
        return len(lacking) < len(recipients) and all(r.behind_since <= deadline for r in lacking)

    def errors(self) -> dict[str, str]:
        """Why the last delivery failed, by the ID of the node."""
        return {node_id: r.error for node_id, r in self._recipients.items() if r.error}

    def lasting_error(self) -> str:
        """The first node to which deliveries keep failing, with the reason; or ""."""
        for node_id, recipient in self._recipients.items():
            if reason := recipient.deliveries.lasting:
                return f"{node_name(self._rows.view, node_id)}: {reason}"
        return ""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._follow_state(nursery)
                await self.changed.take()

    def _follow_state(self, nursery: trio.Nursery) -> None:
        """Update the certificates to deliver, and the nodes that get them, from the state."""
        self._update_certificates()
        self._update_recipients(nursery)

    def _update_certificates(self) -> None:
        rows = self._rows.view.certificates
        served = {host: row.served for host, row in rows.items() if row.source and row.served}
        # A secret with the same certificate may have another chain.
        digests = {host: cert.fingerprint + cert.secret_id for host, cert in served.items()}
        # An order is no longer due once the certificate that it was to replace is gone.
        self._due = {host: old for host, old in self._due.items() if digests.get(host) == old}
        for host, cert in served.items():
            row = rows[host]
            has_order = host in self._due or row.order or row.failure or cert.source != row.source
            # Otherwise the proxies would answer the challenges of an application that orders
            # certificates for this name itself.
            if not has_order:
                digests[host] += NO_ORDER
        if digests == self._digests:
            return

        for recipient in self._recipients.values():
            if not recipient.is_proxy:
                continue
            # A node that is behind already keeps its time. If each change began it anew, orders
            # could wait for a silent node for ever.
            if recipient.confirmed == self._digests:
                recipient.behind_since = trio.current_time()
            recipient.changed.set()
        self._digests = digests
        self._pems = {host: cert.key + cert.chain for host, cert in served.items()}

    def _update_recipients(self, nursery: trio.Nursery) -> None:
        view = self._rows.view
        # Nodes without a proxy are recipients too, or one that had a proxy would keep its keys.
        is_proxy: dict[str, bool] = {}
        if view.certificates:
            for node in view.nodes():
                if node.id not in view.down_nodes():
                    is_proxy[node.id] = runs_proxy(view.cluster_labels, node)

        for node_id, recipient in list(self._recipients.items()):
            if is_proxy.get(node_id) != recipient.is_proxy:
                self._recipients.pop(node_id).scope.cancel()
                self.on_progress()  # an order may have waited only for this node
        for node_id in sorted(is_proxy.keys() - self._recipients.keys()):
            recipient = _Recipient(is_proxy=is_proxy[node_id])
            self._recipients[node_id] = recipient
            nursery.start_soon(self._keep_supplied, node_id, recipient)

    async def _keep_supplied(self, node_id: str, recipient: _Recipient) -> None:
        backoff = Backoff(0.1, MAX_PAUSE)
        with recipient.scope:
            while True:
                recipient.changed.clear()
                try:
                    await self._deliver(node_id, recipient)
                except SwarmletError as error:
                    if error.message != recipient.error:
                        log.warning(
                            "certificates-not-delivered", node=node_id, reason=error.message
                        )
                    recipient.error = error.message
                    seconds = float(backoff.delay())
                    recipient.deliveries.failed(error.message)
                else:
                    recipient.error = ""
                    recipient.deliveries.succeeded()
                    seconds = REPEAT_AFTER if recipient.confirmed else math.inf
                    backoff.reset()
                self.on_progress()
                await recipient.changed.wait_until(trio.current_time() + seconds)

    async def _deliver(self, node_id: str, recipient: _Recipient) -> None:
        digests = self._digests if recipient.is_proxy else {}
        if is_too_old(self._format_of(node_id), capabilities.HTTP_ROUTES):
            if digests:
                raise Unavailable("the node runs a version of swarmlet without routes")
            return
        pems = self._pems
        confirmed = recipient.confirmed
        thumbprint = self._rows.issuers.thumbprint
        missing = (
            [] if confirmed is None else [h for h in digests if confirmed.get(h) != digests[h]]
        )
        with trio.move_on_after(TIMEOUT):
            while True:
                part = _first_part({host: pems[host] for host in missing if host in pems})
                request = DeliverCertificates(thumbprint=thumbprint, digests=digests, pems=part)
                if not (missing := await self._nodes.call(node_id, DELIVER, request)):
                    recipient.confirmed = digests
                    return
        raise Unavailable(f"the node did not confirm within {TIMEOUT:.0f} s")


def _first_part(pems: dict[str, str]) -> dict[str, str]:
    part = {}
    size = 0
    for host, pem in pems.items():
        if (size := size + len(pem)) > MAX_REQUEST:
            break
        part[host] = pem
    return part
